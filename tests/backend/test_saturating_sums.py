"""A checksum sees every change, also on a device whose integer sums saturate, as Apple's do."""

import pytest
import torch
from torch.overrides import TorchFunctionMode

from gradientmail.backend.torch import state


class Saturating(TorchFunctionMode):
    def __torch_function__(self, function, types, args=(), kwargs=None):
        if function is not torch.Tensor.sum:
            return function(*args, **(kwargs or {}))
        limits = torch.iinfo(kwargs["dtype"])
        return function(*args, dtype=torch.int64).clamp(limits.min, limits.max).to(kwargs["dtype"])


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
def test_a_change_of_one_element_is_seen(dtype, monkeypatch):
    values = torch.rand(50_000, generator=torch.Generator().manual_seed(0)).to(dtype)
    usual = state.checksum_of(values)
    monkeypatch.setattr(state, "SATURATING", ("cpu",), raising=False)
    monkeypatch.setattr(state, "_ELEMENTS_AT_ONCE", 16 * 1021, raising=False)
    with Saturating():
        before = state.checksum_of(values)
        values[1234] += 1
        assert state.checksum_of(values) != before
    assert before == usual
