"""Copies a few elements of PyTorch tensors, to see later how they have changed."""

import hashlib
from collections.abc import Sequence
from contextlib import suppress

from gradientmail.backend.torch.cuda import Reading
from gradientmail.backend.torch.framework import Tensor, torch
from gradientmail.backend.torch.shards import stored

TENSORS = 16
ELEMENTS = 256


def read_elements(tensor: Tensor) -> Reading:
    """Begin to copy a few hundred elements to the host; none if the tensor cannot be read.

    Tensors of equal shapes are sampled at the same places. Of a sharded tensor, only this rank's
    part is read.
    """
    with suppress(Exception):  # it may be lazy, sparse, offloaded, or of any subclass
        values = stored(tensor).detach().flatten()
        stride = values.numel() // ELEMENTS | 1  # an even one may stay in one column
        return Reading(values[::stride])
    return Reading(torch.empty(0, device="cpu"))


def elements_in(reading: Reading) -> Tensor:
    """Return the result of ``read_elements`` as float64."""
    with suppress(Exception):
        return reading.result().to(torch.float64).nan_to_num()
    return torch.empty(0, dtype=torch.float64, device="cpu")


def elements_of(tensor: Tensor) -> Tensor:
    """Read a few hundred elements as float64. The call waits for the tensor's device."""
    return elements_in(read_elements(tensor))


def samples_of(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return ``elements_of`` some of the ``tensors``, evenly spaced."""
    return [elements_of(tensor) for tensor in tensors[:: len(tensors) // TENSORS + 1]]


def sample_of(tensors: Sequence[Tensor]) -> Tensor:
    """Return ``samples_of`` the tensors as one vector."""
    return torch.cat(samples_of(tensors) or [torch.empty(0, device="cpu")])


def fingerprint_of(tensors: Sequence[Tensor]) -> str:
    """Return a hash of ``sample_of`` the tensors; empty if that is all zeros, or not finite."""
    sample = sample_of(tensors)
    if not (sample.any() and sample.float().isfinite().all()):
        return ""
    return hashlib.sha256(repr(sample.tolist()).encode()).hexdigest()[:32]
