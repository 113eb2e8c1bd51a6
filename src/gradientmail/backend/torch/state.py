"""Reads and writes the buffers and frozen parameters of a PyTorch model, whatever their dtype."""

import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

from gradientmail.arithmetic.numpy.arrays import Values
from gradientmail.backend.state import COLUMNS, Checksum, LateBits, dtype_name, folded
from gradientmail.backend.torch.cuda import Reading
from gradientmail.backend.torch.framework import Tensor, torch
from gradientmail.backend.torch.model import stored_once
from gradientmail.backend.torch.names import Place, modules
from gradientmail.backend.torch.shards import is_sharded, local, piece_of, stored, whole_shape

_WORDS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
SATURATING = ("mps",)
"""The devices on which a sum of integers may stop at its dtype's limit, instead of wrapping."""
_ELEMENTS_AT_ONCE = 4096 * COLUMNS


def own_attribute(module: Any, name: str) -> Any:
    """Return an attribute, or None. A module's ``__getattr__`` may forward it, or raise."""
    return getattr(module, name) if name in vars(module) or hasattr(type(module), name) else None


def mergeable(module: Any) -> bool:
    """Whether a layer can add an adapter to its weight. Such layers have the flag ``merged``."""
    return isinstance(own_attribute(module, "merged"), bool)


def state_places(model: Any) -> Iterator[Place]:
    """Yield each entry of ``state_dict`` once, and each buffer that is still None."""
    seen = set[int]()
    for prefix, old_prefix, module in modules(model):
        skipped = module._non_persistent_buffers_set  # noqa: SLF001
        for table in (module._parameters, module._buffers):  # noqa: SLF001
            for key, tensor in table.items():
                is_new = table is module._buffers if tensor is None else id(tensor) not in seen  # noqa: SLF001
                if is_new and key not in skipped:
                    seen.add(id(tensor))
                    yield Place(prefix + key, old_prefix + key, table, key)


def checksum_of(tensor: Tensor | None) -> Checksum | None:
    """Return a checksum of this rank's part of ``tensor``; None if that cannot be read."""
    if tensor is None:
        return Checksum()
    with suppress(Exception):  # it may be lazy, sparse, offloaded, or of any subclass
        values = stored(tensor)
        if dtype_name(values.dtype) and (values.untyped_storage().nbytes() or not values.numel()):
            sums = Reading(_folded(_words(values)))
            bits = LateBits(sums.is_ready, lambda: zlib.crc32(sums.result().numpy()))
            return Checksum(dtype_name(values.dtype), whole_shape(tensor), bits)
    return None


def _folded(words: Tensor) -> Tensor:
    """Return both results of ``folded`` as one tensor."""
    if words.device.type not in SATURATING:
        return torch.cat(folded(words))
    total = words.new_zeros(COLUMNS, dtype=torch.int64)
    for piece in words.split(_ELEMENTS_AT_ONCE):
        total += folded(piece.long())[0]
    rest = words[len(words) - len(words) % COLUMNS :]
    return torch.cat([total.cpu().to(words.dtype), rest.cpu()])


def read(tensor: Tensor) -> Values:
    """Copy a whole tensor to the host. If it is sharded, all ranks must call this."""
    whole: Any = tensor.detach()
    if is_sharded(whole):
        whole = whole.full_tensor()
    return _as_values(_words(whole).to("cpu", copy=True), whole)


def read_later(tensor: Tensor) -> Callable[[], Values]:
    """Begin to copy a tensor that is not sharded. The result waits for the copy, and returns it."""
    words = Reading(_words(tensor))
    like = torch.empty_like(tensor, device="meta")
    return lambda: _as_values(words.result(), like)


def _as_values(words: Tensor, like: Tensor) -> Values:
    return words.numpy().view(dtype_name(like.dtype)).reshape(like.shape)


def write(place: Place, values: Values, device: Any = "cpu") -> None:
    """Write this rank's part of ``values`` into a tensor; in place, unless the shapes differ.

    A tensor that is still None is made on ``device``.
    """
    words = torch.tensor(values.reshape(-1).view(f"i{values.itemsize}"), device="cpu")
    new = words.view(getattr(torch, values.dtype.name)).reshape(values.shape)
    old = place.tensor
    if torch.nn.parameter.is_lazy(old):
        old.materialize(new.shape)
    if old is None:
        place.table[place.key] = new.to(device)
    elif old.shape != new.shape:  # an observer's range gets its shape from the first batch
        if not _is_longer_cache(old, new):
            old.data = new.to(old)
    else:
        target, source = stored_once(local(old).data, piece_of(place.name, old).of(new))
        with torch.inference_mode(target.is_inference()):
            target.copy_(source, non_blocking=target.is_cuda)


def _is_longer_cache(old: Tensor, new: Tensor) -> bool:
    """Whether ``old`` begins with ``new``. Its layer may count on the greater length.

    The tolerance is for tables that another device has computed.
    """
    if old.ndim != new.ndim or not new.numel():
        return False
    start = old.data[tuple(map(slice, new.shape))].cpu()
    return start.shape == new.shape and torch.allclose(start, new.to(start), 1e-2, 1e-3)


def _words(tensor: Tensor) -> Tensor:
    """View the elements as a vector of integers of their size."""
    flat = tensor.data.reshape(-1).contiguous()
    return flat.view(_WORDS[flat.element_size()])
