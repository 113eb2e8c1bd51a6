"""Buffers that would silently spoil a model are named."""

import pytest
import torch

import gradientmail as gm


@pytest.mark.parametrize("option", ["delta_dtype", "commit_dtype"])
@pytest.mark.parametrize(
    ("dtype", "buffers", "warnings"),
    [("F4", "average", 1), ("F8_E4M3", "average", 1), ("BF16", "average", 0), ("F4", "local", 0)],
)
def test_averaged_buffers_at_low_precision(option, dtype, buffers, warnings, caplog):
    model, algorithm = torch.nn.BatchNorm1d(2), gm.DiLoCo(**{option: dtype})
    gm.Session(model, gm.MemoryMailbox(), algorithm=algorithm, buffers=buffers).close()
    assert caplog.text.count("variance can become negative") == warnings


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
