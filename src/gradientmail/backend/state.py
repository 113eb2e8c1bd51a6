"""A model's *state*: the tensors that a run does not train, such as buffers and frozen parameters.

Backends pass them as NumPy arrays of any dtype. A checksum of all bits shows which of them training
has changed, without a copy of those that it has not.
"""

import zlib
from collections.abc import Buffer, Callable, Mapping
from functools import cache
from typing import Any, NamedTuple

from gradientmail.utils.schema import STATE_DTYPES

type Values = Any
"""A NumPy array. NumPy is imported on first use."""
type State = Mapping[str, Values]

COLUMNS = 1021
"""A checksum adds up a tensor's elements in this many columns. A prime, unlike most widths."""


class Checksum(NamedTuple):
    """Tells a tensor's value from any other. ``dtype`` is NumPy's name; empty without a value."""

    dtype: str = ""
    shape: tuple[int, ...] = ()
    bits: "int | LateBits" = 0

    @property
    def is_ready(self) -> bool:
        """Whether it can be compared without waiting for a device."""
        return isinstance(self.bits, int) or self.bits.is_ready()


class LateBits:
    """The ``bits`` of a checksum that a device may still be computing. It stands for an int."""

    def __init__(self, is_ready: Callable[[], bool], read: Callable[[], int]) -> None:
        self.is_ready = is_ready
        self._read = cache(read)

    def __eq__(self, other: object) -> bool:
        return other == self._read()

    def __hash__(self) -> int:
        return hash(self._read())

    def __reduce__(self) -> tuple[type[int], tuple[int]]:
        return int, (self._read(),)


def dtype_name(dtype: object) -> str:
    """Return NumPy's name for a dtype of any framework; empty if a run cannot hold it."""
    name = str(dtype).rpartition(".")[2]
    return name if name in STATE_DTYPES else ""


def array_over(data: Buffer, dtype: str, shape: tuple[int, ...]) -> Values:
    """View bytes as an array."""
    import ml_dtypes  # noqa: F401 - it teaches NumPy the names of further dtypes
    import numpy as np

    return (np.frombuffer(data, dtype) if all(shape) else np.empty(0, dtype)).reshape(shape)


def has_nan(values: Values) -> bool:
    """Whether an array of any dtype holds a NaN."""
    return bool((values != values).any())  # noqa: PLR0124 - only a NaN differs from itself


def is_all_nan(values: Values) -> bool:
    """Whether an array of any dtype holds nothing but NaN."""
    return bool((values != values).all())  # noqa: PLR0124


def folded(words: Any) -> tuple[Any, Any]:
    """Reduce a flat integer array of NumPy or PyTorch to its columns' sums, and the rest.

    It takes one pass and no temporary memory. The sums wrap around.
    """
    whole = len(words) - len(words) % COLUMNS
    return words[:whole].reshape(-1, COLUMNS).sum(0, dtype=words.dtype), words[whole:]


def checksum_of(values: Values) -> Checksum:
    """Return the checksum of an array in host memory."""
    words = values.ravel().view(f"i{values.itemsize}")
    sums, rest = folded(words)
    return Checksum(values.dtype.name, values.shape, zlib.crc32(rest, zlib.crc32(sums)))
