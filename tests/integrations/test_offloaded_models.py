"""Accelerate's hooks replace an offloaded parameter in every forward pass."""

import pytest
import torch
from accelerate import hooks
from tests.session.models import QUICK
from torch import nn

import gradientmail as gm


def test_an_offloaded_parameter_is_refused_unless_it_is_frozen():
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    box = gm.MemoryMailbox()
    hooks.add_hook_to_module(model[1], hooks.AlignDevicesHook("cpu", offload=True))
    with pytest.raises(ValueError, match=r"'1\.bias' is on the meta device"):
        gm.Session(model, box)
    model[1].requires_grad_(False)
    with gm.Session(model, box, algorithm=gm.DiLoCo(1, 1, overlap_steps=0), **QUICK) as session:
        for _ in range(2):
            model(torch.ones(2))
            session.step(samples=1)
    assert session.rounds_seen == 1
