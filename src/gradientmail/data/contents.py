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
PROBES = 24
"""Indexed data is known by its length and so many examples."""


def digest(value: object) -> str:
    """Names a batch or an example. If a part is unreadable, no other digest equals this one."""
    return hashlib.sha256(repr(list(_leaves(value))).encode()).hexdigest()[:32]


def _leaves(value: Any) -> Iterator[object]:
    if isinstance(value, float):
        yield f"{value:.2g}"  # the last digits differ between machines
    elif isinstance(value, str | bytes | int | None):
        yield value
    elif isinstance(value, (Mapping, list, tuple)):
        for field in _fields(value):
            yield from _leaves(field)
    else:
        try:
            flat = value.reshape(-1)
            yield from _leaves(flat[:: len(flat) // VALUES | 1].tolist())
        except Exception:  # no dense array
            yield secrets.token_hex()


def _fields(value: object) -> Sequence[Any]:
    if isinstance(value, Mapping):
        return [value[key] for key in sorted(value, key=str)]
    return value if isinstance(value, (list, tuple)) else [value]


def probed(length: int) -> list[int]:
    """The indices that ``name_of_indexed`` needs: spread over the data, and each one twice."""
    return 2 * sorted({length * number // PROBES for number in range(PROBES)})


def field_digests(example: object) -> list[str]:
    """A digest for each field, such as the image and the label."""
    return [digest(field) for field in _fields(example)[:VALUES]]


def name_of_indexed(probes: Sequence[Sequence[str]]) -> str:
    """Names data by the ``field_digests`` of its ``probed`` examples.

    A field that differs between the two readings, as by random augmentation, does not count.
    """
    half, columns = len(probes) // 2, itertools.zip_longest(*probes)
    return digest([column for column in columns if column[:half] == column[half:]])


def example_hashes(batch: object) -> list[int]:
    """A hash of 32 bits for each row of a batch; none if it has no arrays with rows."""
    if isinstance(batch, list) and all(isinstance(one, (Mapping, str)) for one in batch):
        return [zlib.crc32(digest(one).encode()) for one in batch]
    columns = list[list[list[Any]]]()
    for array in _fields(batch):
        with suppress(Exception):  # no dense array
            rows = array.reshape(len(array), -1)
            columns.append(rows[:, :: rows.shape[1] // VALUES | 1].tolist())
    examples = (list(map(_unpadded, rows)) for rows in zip(*columns, strict=False))
    return [zlib.crc32(repr(example).encode()) for example in examples]


def _unpadded(row: list[Any]) -> list[Any]:
    """Each run of equal values as one, since the length of the padding depends on the batch."""
    return [value for value, _ in itertools.groupby(row)]
