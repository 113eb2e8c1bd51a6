"""Models whose weights belong to something else, which would undo or mix up the commits."""

import sys
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import gradientmail as gm
from gradientmail.backend.torch.shards import piece_of


class DeepSpeedEngine(nn.Module):
    def __init__(self, module):
        super().__init__()
        self.module = module


def under_zero(module):
    """As ZeRO 1 and 2 mark the parameters, also on a rank that has no part of their master."""
    for parameter in module.parameters():
        parameter._hp_mapping = None
    return module


@pytest.mark.parametrize(
    "wrap",
    [DeepSpeedEngine, lambda module: nn.Sequential(DeepSpeedEngine(module)), under_zero],
    ids=["the engine", "inside another wrapper", "the engine's module"],
)
def test_deepspeed_is_refused(wrap, monkeypatch, tmp_path):
    home = SimpleNamespace(DeepSpeedEngine=DeepSpeedEngine)
    monkeypatch.setitem(sys.modules, "deepspeed.runtime.engine", home)
    with pytest.raises(ValueError, match=r"DeepSpeed.*fully_shard"):
        gm.Session(wrap(nn.Linear(2, 2)), tmp_path).close()
    assert not (tmp_path / "manifest.json").exists()


def test_a_dtensor_of_an_older_pytorch_names_the_version_that_it_needs():
    older = SimpleNamespace(_local_tensor=torch.zeros(2), placements=())
    with pytest.raises(ValueError, match=r"'w' is sharded.*PyTorch 2\.5"):
        piece_of("w", older)
