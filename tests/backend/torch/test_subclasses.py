"""A tensor subclass is synchronized and compared by its values, or refused at once."""

import pytest
import torch
from torch import nn
from torch.utils._pytree import tree_map_only

import gradientmail as gm

aten = torch.ops.aten


class Wrapped(torch.Tensor):
    """It keeps its values in another tensor, as weights for low-precision products do."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, inner):
        return torch.Tensor._make_wrapper_subclass(cls, inner.shape, dtype=torch.float32)

    def __init__(self, inner):
        self.inner = inner

    def __tensor_flatten__(self):
        return ["inner"], None

    @classmethod
    def __torch_dispatch__(cls, function, _, arguments=(), options=None):
        result = function(*tree_map_only(cls, lambda each: each.inner, arguments), **options or {})
        return cls(result) if function in (aten.detach.default, aten.clone.default) else result


def network(seed, *, dtype=torch.int8, is_frozen=True):
    values = 30 * torch.randn(64, 32, generator=torch.Generator().manual_seed(seed))
    base = nn.Parameter(Wrapped(values.to(dtype)), requires_grad=not is_frozen)
    return nn.ParameterDict({"base": base, "head": nn.Parameter(torch.zeros(4))})


def train(folder, model):
    algorithm = gm.DiLoCo.auto(total_samples=10, sync_every=1, fragments=1, overlap_steps=0)
    with gm.Session(model, folder, algorithm=algorithm, poll_interval=0.01) as session:
        model["head"].data += 1
        session.step(samples=1)
    return model["head"][0].item()


@pytest.mark.parametrize("dtype", [torch.int8, torch.float32])
def test_an_unrelated_base_is_refused_inside_a_subclass(tmp_path, dtype):
    train(tmp_path, network(0, dtype=dtype))
    with pytest.raises(gm.RunConfigMismatch, match="base is unrelated"):
        train(tmp_path, network(1, dtype=dtype))
    assert train(tmp_path, network(0, dtype=dtype)) == 2


def test_a_trained_subclass_that_holds_its_values_gets_the_runs(tmp_path):
    first, second = (network(seed, dtype=torch.float32, is_frozen=False) for seed in (0, 1))
    train(tmp_path, first)
    train(tmp_path, second)
    assert second["base"].inner.equal(first["base"].inner)


def test_one_that_rounds_them_is_refused_until_it_is_frozen(tmp_path):
    model = network(0, is_frozen=False)
    with pytest.raises(ValueError, match=r"'base' is a Wrapped.*requires_grad=False"):
        train(tmp_path, model)
    model["base"].requires_grad = False
    assert train(tmp_path, model) == 1
