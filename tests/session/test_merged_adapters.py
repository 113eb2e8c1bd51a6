"""A commit cannot reach an adapter that is merged into the frozen weights."""

from contextlib import nullcontext

import pytest
from torch import nn

import gradientmail as gm


def test_close_writes_no_raw_values_into_a_weight_whose_parametrization_was_removed():
    model = nn.utils.parametrizations.spectral_norm(nn.Linear(3, 3))
    session = gm.Session(model, gm.MemoryMailbox())
    nn.utils.parametrize.remove_parametrizations(model, "weight")
    finished = model.weight.tolist()
    with pytest.raises(
        ValueError, match=r"parametrization of 'parametrizations\.weight\.original'"
    ):
        session.close()
    assert model.weight.tolist() == finished


@pytest.mark.parametrize("case", ["registered again", "tied"])
def test_a_removed_parametrization_is_noticed_whatever_the_tensor_is_called(case):
    model = nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 3))
    if case == "tied":
        model[1].weight = model[0].weight
    nn.utils.parametrize.register_parametrization(model[1], "weight", nn.Tanh())
    session = gm.Session(model, gm.MemoryMailbox())
    nn.utils.parametrize.remove_parametrizations(model[1], "weight")
    if case == "registered again":
        nn.utils.parametrize.register_parametrization(model[1], "weight", nn.ReLU())
    finished = model[1].weight.tolist()
    with pytest.raises(ValueError, match=r"parametrization of '1\.parametrizations\.weight"):
        session.close()
    assert model[1].weight.tolist() == finished


@pytest.mark.parametrize("is_trained", [True, False])
def test_an_unloaded_adapter_whose_vector_stays_on_the_tuner(is_trained):
    shared = nn.Linear(2, 2).requires_grad_(is_trained)
    layer = nn.ModuleDict({"base_layer": nn.Linear(2, 2), "vector": shared})
    layer.merged_adapters = []
    model = nn.ModuleDict({"vector": shared, "layer": layer})
    session = gm.Session(model, gm.MemoryMailbox())
    model["layer"] = layer.base_layer
    raises = pytest.raises(ValueError, match="the adapter of 'layer' was merged or removed")
    with raises if is_trained else nullcontext():
        session.close()
