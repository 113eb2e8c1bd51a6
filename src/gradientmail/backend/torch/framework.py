"""Imports PyTorch for the backend, or raises ``MissingExtra``."""

import warnings

from gradientmail.errors import MissingExtra

try:
    import torch
    from torch import Tensor
except ImportError as error:
    raise MissingExtra("torch", "torch") from error

__all__ = ["Tensor", "torch"]

with warnings.catch_warnings():
    # PyTorch warns about a read-only buffer once per process. Trigger that warning here, silenced:
    # this backend never writes to such a buffer.
    warnings.simplefilter("ignore")
    torch.frombuffer(b"\0", dtype=torch.uint8)
