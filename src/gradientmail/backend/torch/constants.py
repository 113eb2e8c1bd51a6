"""Samples the frozen parameters and buffers of a PyTorch model, on any device and in any shard."""

from collections.abc import Collection, Mapping
from contextlib import suppress

import numpy as np

from gradientmail.backend.constants import (
    Constant,
    corner_of,
    is_float,
    looks_random,
    sample_indices,
)
from gradientmail.backend.state import Values, dtype_name
from gradientmail.backend.torch.framework import Tensor, torch
from gradientmail.backend.torch.samples import elements_of
from gradientmail.backend.torch.shards import is_partitioned, is_sharded, local, piece_of
from gradientmail.backend.torch.subclasses import is_subclass, payload_of


def constants_of(tensors: Mapping[str, Tensor], trained: Collection[Tensor]) -> dict[str, Constant]:
    """Describe those of ``tensors`` that can be read, from this rank's part of each.

    A copy of a ``trained`` parameter is no part of a base model. It is a teacher that follows that
    parameter, or an original that it has replaced.
    """
    shapes = {tensor.shape for tensor in tensors.values() if _is_readable(tensor)}
    originals = {_values_of(tensor) for tensor in trained if tensor.shape in shapes}
    copied_shapes = {shape for shape, _ in originals}
    constants: dict[str, Constant] = {}
    for name, tensor in tensors.items():
        if not _is_readable(tensor):
            constants |= _of_subclass(name, tensor)
            continue
        dtype = dtype_name(tensor.dtype)
        is_copy = tensor.shape in copied_shapes and _values_of(tensor) in originals
        is_parameter = isinstance(tensor, torch.nn.Parameter) and not is_copy
        with suppress(Exception):  # a device need not support indexing for each dtype
            may_be_random = is_float(dtype) and not is_copy
            is_random = may_be_random and looks_random(_on_host(corner_of(local(tensor).data)))
            sample = _sample(name, tensor)
            constants[name] = Constant(tuple(tensor.shape), dtype, is_parameter, sample, is_random)
    return constants


def _of_subclass(name: str, tensor: Tensor) -> dict[str, Constant]:
    """Describe a parameter of a tensor subclass by the tensor inside it, unless it is sharded."""
    with suppress(Exception):  # it may be lazy, or have nothing inside it
        if isinstance(tensor, torch.nn.Parameter) and is_subclass(tensor):
            inner = payload_of(tensor)
            if _is_readable(inner) and not is_sharded(tensor):
                shape = tuple(inner.shape)
                sample = _sample(name, inner)
                packing = type(tensor).__name__
                return {
                    name: Constant(shape, dtype_name(inner.dtype), True, sample, False, packing)
                }
    return {}


def _is_readable(tensor: Tensor) -> bool:
    """Whether the tensor's elements are in plain memory. It may be lazy, sparse or offloaded."""
    if torch.nn.parameter.is_lazy(tensor) or is_partitioned(tensor):
        return False
    data = local(tensor).data
    if type(data) is not Tensor or data.layout != torch.strided or data.is_meta:
        return False
    has_memory = bool(data.untyped_storage().nbytes()) or not data.numel()
    return has_memory and bool(dtype_name(data.dtype)) and not data.is_complex()


def _values_of(tensor: Tensor) -> tuple[object, bytes]:
    """Return the shape and some elements, which a copy in another precision has too."""
    return tensor.shape, elements_of(tensor).bfloat16().float().numpy().tobytes()


def _sample(name: str, tensor: Tensor) -> Values:
    """Return the elements at the whole tensor's ``sample_indices``; NaN where a rank lacks one."""
    data = local(tensor).data
    if tensor.numel() == 0 or tensor.ndim == 0:
        return _on_host(data.reshape(-1))
    piece = piece_of(name, tensor)
    places = np.stack(np.unravel_index(sample_indices(tensor.numel()), tuple(tensor.shape)), axis=1)
    places -= piece.offsets
    is_here = ((places >= 0) & (places < piece.shape)).all(axis=1)
    sample = np.full(len(places), np.nan)
    index = torch.tensor(places[is_here].T, device=data.device)
    sample[is_here] = _on_host(data[tuple(index)])
    return sample


def _on_host(tensor: Tensor) -> Values:
    return tensor.cpu().to(torch.float64).numpy()
