"""Hashes examples and batches by their contents, for arrays of any framework."""

import hashlib
import itertools
import secrets
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

VALUES = 1024
"""At most about this many values of an array are hashed."""


def digest(value: object) -> str:
    """Hash a batch or an example. If any part is unreadable, the result is random and unique."""
    return hashlib.sha256(repr(list(_leaves(value))).encode()).hexdigest()[:32]


def _leaves(value: Any) -> Iterator[object]:
    if isinstance(value, float):
        yield f"{value:.2g}"  # the last digits differ between machines
    elif isinstance(value, str | bytes | int | None):
        yield value
    elif isinstance(value, (Mapping, list, tuple)):
        for field in fields_of(value):
            yield from _leaves(field)
    else:
        try:
            flat = value.reshape(-1)
            yield from _leaves(flat[:: len(flat) // VALUES | 1].tolist())
        except Exception:  # no dense array
            yield secrets.token_hex()


def fields_of(value: object) -> Sequence[Any]:
    """Return a mapping's values sorted by key, a list's items, or else ``[value]``."""
    if isinstance(value, Mapping):
        return [value[key] for key in sorted(value, key=str)]
    return value if isinstance(value, (list, tuple)) else [value]


def example_hashes(batch: object) -> list[int]:
    """Return a 32-bit hash for each row of a batch; empty if it has no arrays with rows."""
    if isinstance(batch, list) and all(isinstance(row, (Mapping, str)) for row in batch):
        return [zlib.crc32(digest(row).encode()) for row in batch]
    columns = list[list[list[Any]]]()
    for array in fields_of(batch):
        with suppress(Exception):  # no dense array
            rows = array.reshape(len(array), -1)
            columns.append(rows[:, :: rows.shape[1] // VALUES | 1].tolist())
    examples = (list(map(_unpadded, rows)) for rows in zip(*columns, strict=False))
    return [zlib.crc32(repr(example).encode()) for example in examples]


def _unpadded(row: list[Any]) -> list[Any]:
    """Collapse runs of equal values, because the amount of padding depends on the batch."""
    return [value for value, _ in itertools.groupby(row)]
