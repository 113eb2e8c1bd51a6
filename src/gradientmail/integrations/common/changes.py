"""Finds the entries of a model's state that training has changed, by checksums of all bytes."""

import hashlib
import io
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import cache
from typing import Any

import torch
from torch import Tensor

from gradientmail.backend.torch.shards import stored

CHUNK = 2**19
"""Tensors are read in chunks of this many elements, which bounds the temporary memory."""


class StateChanges:
    """Tracks which entries of a state dict have changed since the script built its model.

    Training changes some entries, such as running statistics and moving averages, and a restart
    takes those from a checkpoint. The rest, such as frozen layers and the weights of a loss, come
    from the script, so that an edit of them takes effect.
    """

    def __init__(self, read_state: Callable[[], Mapping[str, Any]]) -> None:
        """Call it before restoring anything. ``read_state`` returns the current entries by name."""
        self._read_state = read_state
        self._initial: dict[str, object] = {}
        with suppress(Exception):  # a module may have no state yet; all of it then counts as added
            self._initial = {name: _checksum(value) for name, value in read_state().items()}
        self._trained: set[str] = set()

    def inherit(self, trained: Iterable[str] | None) -> None:
        """Add the names that a checkpoint lists as ``trained``, if it has such a list."""
        self._trained.update(trained or ())

    def trained(self) -> list[str]:
        """Return the names of the entries that training has changed or added."""
        for name, value in self._read_state().items():
            if name in self._trained:
                continue
            if name not in self._initial or _checksum(value) != self._initial[name]:
                self._trained.add(name)
        return sorted(self._trained)


def _checksum(value: object) -> object:
    """Return a checksum of what this rank holds of ``value``; None if it cannot be read."""
    with suppress(Exception):  # only a dense tensor has a view of its bytes
        if isinstance(value, Tensor):
            values = stored(value)
            return values.shape, [int(total) for total in torch.stack(_sums(values)).cpu()]
    with suppress(Exception):  # it may be lazy, or an object that does not pickle
        file = io.BytesIO()
        torch.save(value, file)
        return hashlib.sha256(file.getbuffer()).digest()
    return None


def _sums(tensor: Tensor) -> list[Tensor]:
    """Return a weighted sum of each chunk's bits, modulo 2⁶⁴, without leaving the device.

    The weights are odd, so a change of one element always changes its sum. They are random, so
    several changes practically never cancel out.
    """
    word = {1: torch.int8, 2: torch.int16}.get(tensor.element_size(), torch.int32)
    words = tensor.detach().contiguous().view(-1).view(word)
    weights = _weights()[: len(words)].to(words.device)
    return [(chunk * weights[: len(chunk)]).sum() for chunk in words.split(CHUNK)]


@cache
def _weights() -> Tensor:
    generator = torch.Generator("cpu").manual_seed(0)
    return torch.randint(2**62, (CHUNK,), generator=generator, device="cpu") * 2 + 1
