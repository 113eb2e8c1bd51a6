"""Cuts CPU tensors into pieces, which bounds the memory for intermediate results.

This module imports PyTorch for the backend. PyTorch spreads each piece over its own threads.
"""

from collections.abc import Iterator

from gradientmail.backend.base import fp32_factors
from gradientmail.errors import MissingExtra
from gradientmail.utils.pool import PIECE

try:
    import torch
    from torch import Tensor
except ImportError as error:
    raise MissingExtra("torch", "torch") from error


def pieces(array: Tensor, size: int = PIECE) -> tuple[Tensor, ...]:
    """Flat pieces of a contiguous array, in order. An empty array has none."""
    return array.view(-1).split(size) if array.numel() else ()


def chunks(*arrays: Tensor, size: int = PIECE) -> Iterator[tuple[Tensor, ...]]:
    """Yield tuples of matching pieces of arrays of equal size."""
    return zip(*(pieces(array, size) for array in arrays), strict=True)


def constant(value: float) -> Tensor:
    """``value`` as an F32 tensor, whatever the user's default dtype and device."""
    return torch.tensor(value, dtype=torch.float32, device="cpu")


def factors(scale: float) -> list[Tensor]:
    """The ``fp32_factors`` of ``scale``, as tensors."""
    return [constant(factor) for factor in fp32_factors(scale)]
