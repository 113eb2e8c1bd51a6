"""F4 of large tensors in PyTorch, which work on pieces."""

import pytest
import torch

from gradientmail.backend.torch.backend import TorchBackend
from gradientmail.utils.pool import PIECE
from gradientmail.utils.schema import BLOCK

BACKEND = TorchBackend()
COUNT = PIECE + 45
"""More than one piece, and no whole number of blocks."""


def _blank(count: int) -> tuple[torch.Tensor, torch.Tensor]:
    blocks = -(-count // BLOCK)
    return (
        torch.full((blocks * BLOCK // 2,), 255, dtype=torch.uint8),
        torch.full((blocks,), 255, dtype=torch.uint8),
    )


def _encoded(x: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    data, scale = _blank(x.numel())
    BACKEND.encode(x, "F4", data, scale)
    return data, scale


def _draw(seed: int) -> torch.Tensor:
    return torch.randn(COUNT, generator=torch.Generator().manual_seed(seed))


@pytest.mark.parametrize("value", [float("nan"), float("inf"), -float("inf")])
@pytest.mark.parametrize("place", [0, COUNT - 1])
@pytest.mark.one_case
def test_a_difference_that_is_not_finite_is_reported(value: float, place: int) -> None:
    """Wherever it is, and whether or not another block is tiny."""
    for other in (1.0, 1e-40):
        x = _draw(2)
        y = _draw(3)
        x[64:96] = other
        y[64:96] = 0.0
        data, scale = _blank(COUNT)
        assert BACKEND.encode_difference(x, y, "F4", data, scale, x.clone) is True
        x[place] = value
        assert BACKEND.encode_difference(x, y, "F4", data, scale, x.clone) is False


@pytest.mark.parametrize("offset", [1, 2])
def test_decoding_writes_to_any_offset(offset: int) -> None:
    """Two elements are written at a time only where that fits."""
    data, scale = _encoded(_draw(4))
    out = torch.empty(COUNT)
    memory = torch.full((COUNT + 3,), 7.0)
    BACKEND.decode(data, "F4", scale, out)
    BACKEND.decode(data, "F4", scale, memory[offset : offset + COUNT])
    assert torch.equal(memory[offset : offset + COUNT], out)
    rest = torch.cat([memory[:offset], memory[offset + COUNT :]])
    assert rest.tolist() == [7.0] * 3
