"""Buffers that would silently spoil a model are named."""

import pytest
import torch

import gradientmail as gm


@pytest.mark.parametrize(
    ("name", "value", "warnings"),
    [("initialized", 0, 2), ("initted", False, 2), ("initted", True, 0), ("is_finite", 0, 0)],
)
def test_a_layer_that_would_initialize_itself_again(name, value, warnings, caplog):
    model, box = torch.nn.Linear(2, 2), gm.MemoryMailbox()
    model.register_buffer(name, torch.tensor(value))
    with gm.Session(model, box, algorithm=gm.DiLoCo(1, 1), poll_interval=0.01) as session:
        session.step(samples=1)
    gm.align(model, box)
    gm.Session(model, box).close()
    assert caplog.text.count("not initialized") == warnings
