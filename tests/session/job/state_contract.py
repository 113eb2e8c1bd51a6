"""A run holds all that training changes in a model, whichever loop or trainer drives it.

To test a driver, subclass ``StateContract``, and define ``fresh``, ``fit`` and ``state_of``.
"""

import threading
import time

import numpy as np
import pytest
from safetensors.numpy import load_file
from tests.session.job.contract import RUN
from tests.session.models import together

import gradientmail as gm
from gradientmail import commands

EPOCHS = 3


class StateContract:
    def fresh(self):
        """Return a model with batch norm, a frozen teacher and a counter, which all change."""
        raise NotImplementedError

    def fit(self, model, options, after_step):
        """Train for ``EPOCHS``, as a node of ``RUN`` with these options of its session."""
        raise NotImplementedError

    def state_of(self, model):
        """Return all of the model's tensors as arrays, by name."""
        return {name: tensor.numpy().copy() for name, tensor in model.state_dict().items()}

    @pytest.fixture(autouse=True)
    def _own_folder(self, tmp_path, monkeypatch):
        monkeypatch.chdir(tmp_path)

    def test_two_nodes_a_replacement_align_and_export_have_the_same_state(self):
        untrained = self.state_of(self.fresh())
        first, second, replacement, aligned = models = [self.fresh() for _ in range(4)]
        stepped = {"first": threading.Event(), "second": threading.Event()}

        def node(model, name):
            def after_step():
                stepped.get(name, threading.Event()).set()
                assert all(event.wait(90) for event in stepped.values())
                time.sleep(0.01)

            if name == "second":  # trainers set up global state, so they begin in turn
                assert stepped["first"].wait(90)
            self.fit(
                model, {"learner_id": name, "poll_interval": 0.01, "restart": True}, after_step
            )

        together(lambda: node(first, "first"), lambda: node(second, "second"))
        node(replacement, "replacement")
        gm.align(aligned, RUN)
        assert commands.main(["export", RUN, "out.safetensors"]) == 0
        expected, *others = map(self.state_of, models)
        assert [name for name in expected if np.array_equal(expected[name], untrained[name])] == []
        for state in others:
            np.testing.assert_equal(state, expected)
        exported = sorted(array.tobytes() for array in load_file("out.safetensors").values())
        assert exported == sorted(array.tobytes() for array in expected.values())
