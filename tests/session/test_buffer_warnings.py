"""Buffers that would silently spoil a model are named."""

import pytest
import torch

import gradientmail as gm
from gradientmail.backend import backend_for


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


def test_an_ema_pair_is_told_which_model_to_pass():
    """The attributes are those of ``ema_pytorch.EMA``, whose flag must stay unset."""
    ema, box = torch.nn.Module(), gm.MemoryMailbox()
    ema.online_model = torch.nn.Linear(2, 2)
    ema.ema_model = torch.nn.Linear(2, 2).requires_grad_(False)
    ema.register_buffer("initted", torch.tensor(False))
    gm.Session(ema.online_model, box).close()
    with pytest.raises(gm.SchemaMismatch, match=r"Pass ema\.online_model"):
        gm.align(ema, box)
    assert backend_for(ema).bind(ema).unset_flags == ()


@pytest.mark.parametrize("buffers", ["local", "average"])
def test_a_repair_names_the_buffers_that_it_cannot_restore(buffers, caplog):
    model, algorithm = torch.nn.BatchNorm1d(2), gm.DiLoCo(1, 1, overlap_steps=0)
    options = {"algorithm": algorithm, "buffers": buffers, "poll_interval": 0.01}
    with gm.Session(model, gm.MemoryMailbox(), **options) as session:
        model(torch.full((3, 2), torch.nan))
        model.weight.data.fill_(torch.nan)
        session.step(samples=1)
    (line,) = (line for line in caplog.messages if "values are back" in line)
    is_named = "(running_mean, running_var) were not restored" in line
    assert is_named == model.running_mean.isnan().any() == (buffers == "local")
