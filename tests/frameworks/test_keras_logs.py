"""Keras nodes that name the same log files keep their own, and one of them is the main node."""

import copy
from pathlib import Path

import keras
import numpy as np
import pytest

from gradientmail.integrations.keras import GradientMailCallback


def fit(name, epochs, *more):
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    callback = GradientMailCallback("run", learner_id=name, deal=False, poll_interval=0.01)
    board = keras.callbacks.TensorBoard("board")
    callbacks = [keras.callbacks.CSVLogger("log.csv"), board, callback, *more]
    assert not callback.is_main
    model.fit(np.ones((8, 4)), np.ones(8), epochs=epochs, callbacks=callbacks, verbose=0)
    assert callback.is_main  # the last to leave
    assert not copy.copy(callback).is_main
    return board.log_dir


def test_a_second_node_does_not_replace_the_logs_of_the_first(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert [fit("a", epochs=3), fit("b", epochs=2)] == ["board", "board/_node-b"]
    rows = {path.name: len(path.read_text().splitlines()) - 1 for path in Path().glob("log*.csv")}
    assert rows == {"log.csv": 3, "log_node-b.csv": 2}


@pytest.mark.parametrize("name", ["model.keras", "model.weights.h5"])
def test_a_checkpoint_replaces_that_of_another_node_whole(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    path = Path("saved", name)
    saver = keras.callbacks.ModelCheckpoint(path, save_weights_only=path.suffix == ".h5")
    fit("a", 1, saver)
    first = path.read_bytes()
    with path.open("rb") as reader:
        fit("b", 1, saver)
        assert reader.read() == first != path.read_bytes()
    assert list(path.parent.iterdir()) == [path]
    assert not {"save", "save_weights"} & vars(saver.model).keys()
    saver.model.load_weights(path)
