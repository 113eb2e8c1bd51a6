"""Keras models in sessions. ``.ci/run frameworks`` runs this on each of Keras's backends."""

import gc
import tracemalloc

import keras
import numpy as np
import pytest
from keras import layers, ops
from tests.backend.contract.suite import BackendContract
from tests.frameworks.keras_node import new_model
from tests.frameworks.kit import DTYPES, QUICK, X, Y, same

import gradientmail as gm
from gradientmail.backend import KerasBackend


@pytest.mark.each_value
class TestKeras(BackendContract):
    def make_backend(self):
        return KerasBackend()

    def make_model(self, tensors):
        model = keras.Model()
        for name, (dtype, values) in tensors.items():
            kind = np.dtype(DTYPES[dtype])
            weight = model.add_weight(values.shape, "zeros", kind.name, name=name)
            weight.assign(values.astype(kind))
        return model

    def read_model(self, model):
        return {x.name: ops.convert_to_numpy(x.value).astype(np.float32) for x in model.weights}


class Block(keras.Layer):
    def build(self, shape):
        self.scales = [self.add_weight(shape=(), initializer="ones") for _ in range(2)]

    def call(self, x):
        return x * self.scales[0] + self.scales[1]


def test_names_depend_on_the_model_alone():
    for _ in range(2):
        tokens = keras.Input((3,), dtype="int32")
        tied = layers.Dense(4, use_bias=False)
        inner = keras.Sequential([layers.Dropout(0.1), Block(), tied])
        model = keras.Model(tokens, tied(inner(layers.Embedding(4, 4)(tokens))))
        assert [spec.name for spec in KerasBackend().bind(model).schema] == [
            "layers.0.Embedding.embeddings",
            "layers.1.Block.variable",
            "layers.1.Block.variable_1",
            "layers.2.Dense.kernel",
        ]


def test_a_loop_trains_and_a_copy_gets_the_statistics():
    model = new_model(0)
    other = new_model(1)
    with gm.Session(model, "run", algorithm=QUICK, buffers="average") as session:
        for _ in range(40):
            session.step(samples=len(X), loss=model.train_on_batch(X, Y))
    gm.align(other, "run", buffers="average")
    assert same(other.get_weights(), model.get_weights())
    assert other.layers[0].get_weights()[2] == pytest.approx(X.mean(0), abs=0.01)
    assert other.test_on_batch(X, Y) < 1


def test_frozen_layers_come_from_the_run():
    def frozen_kernel(seed):
        model = new_model(seed)
        model.layers[0].trainable = model.layers[1].trainable = False
        with gm.Session(model, "run") as session:
            session.step(samples=1)
        return model.layers[1].get_weights()[0].tolist()

    assert frozen_kernel(0) == frozen_kernel(1)


@pytest.mark.skipif(keras.backend.backend() != "jax", reason="only JAX keeps host copies")
def test_joining_keeps_no_host_copy_of_frozen_weights():
    """As on a GPU, a sharded array has to be copied to the host. NumPy reports its memory."""
    import jax

    base = layers.Dense(2048, use_bias=False, trainable=False, kernel_initializer="ones")
    model = keras.Sequential([keras.Input((2048,)), base, layers.Dense(1)])
    split = jax.NamedSharding(jax.sharding.Mesh(jax.devices(), ("x",)), jax.P("x"))
    base.kernel.assign(jax.device_put(base.kernel.value, split))
    tracemalloc.start()
    try:
        assert KerasBackend().bind(model).fingerprints()
        gc.collect()
        held, most = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert held < base.kernel.value.nbytes / 4 < most


def test_an_unbuilt_or_changed_model_is_refused():
    with pytest.raises(ValueError, match="Build it"):
        gm.Session(keras.Sequential([layers.Dense(1)]), "run")
    parameters = KerasBackend().bind(model := new_model())
    model.layers[1].trainable = False
    with pytest.raises(ValueError, match="frozen"):
        parameters.check()


@pytest.mark.skipif(keras.backend.backend() != "torch", reason="only there is a model a module")
@pytest.mark.parametrize("buffers", ["local", "average"])
def test_a_run_and_a_checkpoint_of_the_model_as_a_module_open(buffers, monkeypatch):
    """Versions up to 0.2.0 give the model to PyTorch's backend."""
    import torch

    keras.backend.clear_session()
    model = new_model(0)
    with monkeypatch.context() as patch:
        patch.delitem(gm.backend._BACKEND_BY_PACKAGE, "keras")
        with gm.Session(model, "run", algorithm=gm.DiLoCo(100, 1), buffers=buffers) as session:
            session.step(samples=len(X), loss=model.train_on_batch(X, Y))
            state = session.state_dict()
            trained = model.layers[1].get_weights()
    keras.backend.clear_session()
    with gm.Session(other := new_model(1), "run", buffers=buffers) as session:
        assert same(other.layers[1].get_weights(), model.layers[1].get_weights())
        session.load_state_dict(state)
        assert same(other.layers[1].get_weights(), trained)
        torch.save(session.state_dict(), "state.pt")
    assert torch.load("state.pt", weights_only=True)["local_step"] == 1
