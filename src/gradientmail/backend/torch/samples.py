"""Copies a few elements of PyTorch tensors, to see later how they have changed."""

from collections.abc import Sequence

import torch
from torch import Tensor

from gradientmail.backend.torch.shards import local

TENSORS = 16
ELEMENTS = 256


def sample_of(tensors: Sequence[Tensor]) -> Tensor:
    """Return elements of some of the ``tensors``, as one float64 vector on the host.

    Tensors of equal shapes are sampled at the same places. Of a sharded tensor, only this rank's
    part is read. The call waits for the tensors' device.
    """
    parts = [torch.empty(0, dtype=torch.float64, device="cpu")]
    for tensor in tensors[:: len(tensors) // TENSORS + 1]:
        values = local(tensor).detach().flatten()
        stride = values.numel() // ELEMENTS | 1  # an even stride may stay in one column
        parts.append(values[::stride].cpu().to(torch.float64).nan_to_num())
    return torch.cat(parts)
