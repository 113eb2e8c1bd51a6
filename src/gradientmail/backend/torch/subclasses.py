"""Finds the values of a tensor subclass, by PyTorch's own protocols and not by its name."""

from contextlib import suppress
from typing import Any

from gradientmail.backend.torch.framework import Tensor, torch
from gradientmail.backend.torch.shards import local

_holds_values: dict[tuple[type, object], bool] = {}
"""By the subclass, and the dtype of the tensor inside it."""


def is_subclass(tensor: Tensor) -> bool:
    """Whether this rank's part of the tensor is no plain tensor or parameter."""
    data = local(tensor)
    return type(data) not in (Tensor, torch.nn.Parameter) and type(data.data) is not Tensor


def payload_of(tensor: Any) -> Tensor:
    """Return the plain tensor that holds a subclass's values or codes: the largest inside it."""
    while hasattr(tensor, "__tensor_flatten__") and (names := tensor.__tensor_flatten__()[0]):
        tensor = max((getattr(tensor, name) for name in names), key=lambda inner: inner.numel())
    with suppress(RuntimeError):  # a wrapper that does not say what is inside it has no memory
        return tensor.detach().as_subclass(Tensor)
    return tensor


def holds_values(tensor: Tensor) -> bool:
    """Whether a tensor gives back exactly what is copied into it. A wrapper's copy is tried."""
    if not hasattr(local(tensor), "__tensor_flatten__"):
        return True
    data = local(tensor).detach()
    kind = type(data), payload_of(data).dtype
    if kind not in _holds_values and data.numel():
        try:
            values = torch.arange(data.numel(), device=data.device).sqrt().sin_()
            values = values.to(data.dtype).view(data.shape)
            copy = data.clone()
            copy.copy_(values)
            _holds_values[kind] = torch.equal(torch.empty_like(values).copy_(copy), values)
        except torch.OutOfMemoryError:
            return True
        except Exception:  # it lacks one of these operations
            _holds_values[kind] = False
    return _holds_values.get(kind, True)
