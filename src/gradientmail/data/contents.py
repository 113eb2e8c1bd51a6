"""Tells data sets and examples apart by what they hold, for arrays of any framework."""

import hashlib
import itertools
import secrets
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

VALUES = 1024
"""Only about so many values of an array are looked at."""


def digest(value: object) -> str:
    """Names a batch or an example. If a part is unreadable, no other digest equals this one."""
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
    """The members of a mapping by their keys, the items of a list, or else ``value`` alone."""
    if isinstance(value, Mapping):
        return [value[key] for key in sorted(value, key=str)]
    return value if isinstance(value, (list, tuple)) else [value]


def example_hashes(batch: object) -> list[int]:
    """A hash of 32 bits for each row of a batch; none if it has no arrays with rows."""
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
    """Each run of equal values as one, since the length of the padding depends on the batch."""
    return [value for value, _ in itertools.groupby(row)]
