"""With ``callback.shard``, the epochs of ``fit`` are those of the run."""

from dataclasses import replace

import keras
import numpy as np
import pytest
from keras.callbacks import EarlyStopping, LambdaCallback, LearningRateScheduler
from tests.frameworks.keras_node import new_model
from tests.frameworks.kit import X, Y
from tests.whole_job.oracle import is_finished

import gradientmail as gm
from gradientmail.integrations.keras import GradientMailCallback
from gradientmail.session import exit_status
from gradientmail.session.lookup import ledger_in, run_id_in

BATCHES = 20
HALVING = LearningRateScheduler(lambda epoch, rate: rate / 2)
LOCKSTEP = {
    "algorithm": gm.DiLoCo.auto(sync_every=1, fragments=1, overlap_steps=0),
    "poll_interval": 0.01,
}


def fit(*callbacks, data=(X, Y), total_samples="trainer", model=None, **arguments):
    model = model or new_model(optimizer=keras.optimizers.SGD(2.0**-6))
    ours = GradientMailCallback("run", total_samples=total_samples, **LOCKSTEP)
    batches = ours.shard(*data, batch_size=len(X) // BATCHES)
    return model.fit(batches, callbacks=[*callbacks, ours], **{"verbose": 0} | arguments)


def stop_after(steps):
    def count(*_, **__):
        made.append(None)
        callback.model.stop_training |= len(made) == steps

    made = []
    callback = LambdaCallback(on_train_batch_end=count)
    return callback


@pytest.mark.parametrize("is_list", [False, True])
def test_a_lone_node_has_the_plain_epochs_and_a_goal(is_list, capsys):
    batches = list(zip(np.split(X, BATCHES), np.split(Y, BATCHES), strict=True))
    data = (batches,) if is_list else (X, Y)
    history = fit(data=data, epochs=4, validation_data=(X, Y), validation_freq=2, verbose=2)
    assert (history.epoch, len(history.history["val_loss"])) == ([0, 1, 2, 3], 2)
    assert history.model.optimizer.iterations.numpy() == 4 * BATCHES
    assert "Epoch 4/4" in capsys.readouterr().out
    assert ledger_in("run").goals
    assert is_finished("run")


@pytest.mark.parametrize("validation", [None, (X, Y)], ids=["training only", "validated"])
def test_a_late_node_goes_on_in_the_runs_epoch_at_its_rate(validation):
    fit(HALVING, stop_after(5 * BATCHES + 5), epochs=8)
    impatient = EarlyStopping("loss", min_delta=1e9, patience=3)
    history = fit(HALVING, impatient, epochs=8, validation_data=validation)
    assert history.epoch == [5, 6, 7]
    assert history.history["learning_rate"] == [2.0**-12, 2.0**-13, 2.0**-14]
    assert history.model.optimizer.iterations.numpy() - (3 * BATCHES - 5) in (0, 1)
    assert is_finished("run")


def test_a_stop_in_the_batch_that_ends_an_epoch_early_is_obeyed():
    fit(stop_after(5), epochs=3)
    assert fit(stop_after(BATCHES - 5), epochs=3).epoch == [0]
    assert not is_finished("run")


def test_the_last_epoch_is_repeated_for_steps_that_were_lost():
    def spoil(batch, **_):
        if batch == 10 and not spoiled:
            spoiled.append(model.layers[-1].bias.assign([float("nan")]))

    spoiled = []
    model = new_model()
    fit(LambdaCallback(on_train_batch_begin=spoil), model=model, epochs=1)
    assert is_finished("run")


def test_a_fit_that_is_shorter_than_the_run_fails_the_process():
    fit(total_samples=3 * len(X), epochs=2)
    assert exit_status.of_run(run_id_in("run")) == 3


def test_a_backup_that_is_behind_the_run_goes_on_in_the_runs_epoch():
    def backup():
        return keras.callbacks.BackupAndRestore("backup", delete_checkpoint=False)

    fit(backup(), stop_after(BATCHES), epochs=4)
    fit(stop_after(2 * BATCHES), epochs=4)
    assert fit(backup(), epochs=4).epoch == [3]
    assert is_finished("run")


def test_class_weights_and_steps_per_epoch_keep_their_meaning():
    model = new_model()
    before = model.trainable_weights[-1].numpy().copy()
    options = {"epochs": 2, "steps_per_epoch": 3, "class_weight": {0: 0.0}}
    fit(data=(X, np.zeros(len(X))), model=model, **options)
    assert model.optimizer.iterations.numpy() == 6
    assert np.array_equal(model.trainable_weights[-1].numpy(), before)


@pytest.mark.parametrize("buffer", [1, len(X)], ids=["in order", "shuffled without a seed"])
@pytest.mark.each_value
def test_a_data_set_of_tensorflow_goes_on_after_a_restart(buffer):
    tf = pytest.importorskip("tensorflow")
    batches = tf.data.Dataset.from_tensor_slices((X, Y)).shuffle(buffer).batch(len(X) // BATCHES)
    fit(stop_after(BATCHES + 5), data=(batches,), epochs=3)
    assert fit(data=(batches,), epochs=3).epoch == [1, 2]
    assert is_finished("run")


def test_nodes_read_each_example_once_in_each_pass_of_a_data_set_that_shuffles():
    class Shuffling(keras.utils.PyDataset):
        def __init__(self):
            super().__init__()
            self.on_epoch_end()

        def __len__(self):
            return BATCHES

        def __getitem__(self, index):
            rows = np.split(self.order, BATCHES)[index]
            return rows.astype("int32"), np.zeros((len(rows), 1), "float32")

        def on_epoch_end(self):
            self.order = np.arange(len(X))
            np.random.shuffle(self.order)  # noqa: NPY002

    def node(*callbacks):
        """Each reading of an example raises a weight of its own."""
        rows = keras.Input((), dtype="int32")
        table = keras.layers.Embedding(len(X), 1, embeddings_initializer="zeros")
        model = keras.Model(rows, table(rows))
        model.compile(keras.optimizers.SGD(1.0), loss=lambda _, values: -keras.ops.sum(values))
        algorithm = gm.DiLoCo(1, 1, overlap_steps=0, outer_lr=1.0, outer_momentum=0.0)
        algorithm = replace(algorithm, total_samples=3 * len(X))
        ours = GradientMailCallback("run", algorithm=algorithm, poll_interval=0.01)
        model.fit(ours.shard(Shuffling()), callbacks=[*callbacks, ours], epochs=3, verbose=0)
        return model.get_weights()[0]

    node(stop_after(BATCHES + BATCHES // 2))
    assert node() == pytest.approx(3, abs=0.1)
