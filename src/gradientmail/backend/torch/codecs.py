"""Encodes F4 to the bytes of ``formats.py``, in half as many calls of PyTorch.

On a GPU, a call costs more than its kernel: it takes the interpreter's lock from the training loop.
"""

from gradientmail.arithmetic.formats import E2M1
from gradientmail.arithmetic.library import ArrayLibrary
from gradientmail.backend.torch.framework import Tensor, torch
from gradientmail.utils.schema import BLOCK


def encode_f4(xp: ArrayLibrary, values: Tensor) -> tuple[Tensor, Tensor]:
    """Return the data and the scales of flat float32 ``values``, both as uint8."""
    if padding := -values.shape[0] % BLOCK:
        values = xp.pad(values, [(0, padding)])
    blocks = values.reshape(-1, BLOCK)
    sizes = blocks.abs()
    largest = sizes.view(torch.int32).amax(1)  # as bits, a NaN is the largest
    scales = (largest >> 23).sub_(2).clamp_(min=1).masked_fill_(largest == 0, 127)
    sizes *= xp.constant(_inverse_scales).index_select(0, scales)
    codes = torch.bucketize(sizes, xp.constant(_largest_sizes), out_int32=True)
    codes.add_(blocks < 0, alpha=8)
    low, high = codes.reshape(-1, 2).unbind(1)
    return torch.add(low, high, alpha=16).to(torch.uint8), scales.to(torch.uint8)


def _inverse_scales() -> list[list[float]]:
    """List, as a column, the inverse of what each byte stands for as a scale."""
    return [[2.0 ** (127 - byte)] for byte in range(254)]


def _largest_sizes() -> list[float]:
    """List the largest float32 that each code but the last stands for. Ties go to even codes."""
    middles = [(E2M1.magnitude(code) + E2M1.magnitude(code + 1)) / 2 for code in range(7)]
    return [middle * (1 - 2**-24) if code % 2 else middle for code, middle in enumerate(middles)]
