"""Whatever strikes the nodes of Keras, a finished run holds every example in every fragment."""

import numpy as np
import pytest
from tests.sizes import full_size
from tests.whole_job import oracle


def fit(noting, mailbox, data, options):
    """Train a twin of the oracle's model. All nodes of Keras have one batch size."""
    import keras

    from gradientmail.integrations.keras import GradientMailCallback

    class Weights(keras.Layer):
        def build(self, _):
            shape = (oracle.EXAMPLES,)
            self.tensors = [self.add_weight(shape, "zeros") for _ in range(oracle.TENSORS)]
            if noting.seen is not None:
                self.seen = self.add_weight((oracle.BUFFER,), "zeros", trainable=False)

        def compute_output_shape(self, shape):
            return shape

        def call(self, examples):
            note(examples)
            if noting.seen is not None:
                count = keras.ops.count_nonzero(self.tensors[0].value)
                self.seen.assign(keras.ops.zeros(oracle.BUFFER) + keras.ops.cast(count, "float32"))
            return sum(keras.ops.take(tensor, examples) for tensor in self.tensors)

    def note(examples):
        if keras.backend.backend() == "jax":
            import jax

            jax.debug.callback(noting.note, examples)
        elif keras.backend.backend() == "tensorflow":
            import tensorflow as tf

            tf.numpy_function(noting.note, [examples], [])
        elif callback.session is not None:  # Keras builds the model on a batch
            noting.note(examples)

    callback = GradientMailCallback(mailbox, total_samples="trainer", **options)
    model = keras.Sequential([keras.Input((), dtype="int32"), Weights()])
    model.compile(keras.optimizers.SGD(0.01), loss=lambda _, outputs: -outputs, jit_compile=False)
    examples = np.arange(oracle.EXAMPLES, dtype="int32")
    batches = callback.shard(examples, np.zeros(oracle.EXAMPLES, "float32"), batch_size=2)
    model.fit(batches, callbacks=[callback], verbose=0)
    return {str(number): array for number, array in enumerate(model.get_weights())}


@pytest.mark.parametrize(("kind", "node", "seconds"), [("kill", "b", 0.0), ("outage", "all", 7.0)])
def test_no_example_is_lost_to_an_early_strike(kind, node, seconds, tmp_path):
    plan = {"a": 2, "b": 2}, [oracle.Strike(0.2, 0.0, kind, node, seconds)]
    oracle.check(fit, tmp_path, 0, plan=plan)


@pytest.mark.parametrize("seed", [11, *full_size(1, 3, 4, 12)])
@pytest.mark.parametrize("job", [oracle.BUFFERED, *full_size(oracle.PLAIN)], ids=str)
def test_a_run_is_finished_only_with_every_example(job, seed, tmp_path):
    oracle.check(fit, tmp_path, seed, job=job)
