"""Recognizes data by the hashes of its examples, which releases up to 0.11.0 stored.

A node computes them only if its run's catalog has such an entry, and never stores them.
"""

import itertools
import os
import sys
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from gradientmail.features.sharding.catalog import CatalogEntry, DataDescription, FieldDigest
from gradientmail.features.sharding.contents import VALUES
from gradientmail.features.sharding.example_values import (
    MOST_FIELDS,
    Example,
    Value,
    fields_in,
    is_array,
    text_of,
)

PROBES = 24
STREAM_EXAMPLES = 16
FLOAT_TOLERANCE = 0.1
"""This share of the examples may differ in a field of floats, as CPUs round differently."""


def spread[T](keys: Sequence[T]) -> list[T]:
    """Return those of ``keys`` whose examples were hashed."""
    places = sorted({len(keys) * number // PROBES for number in range(PROBES)})
    return [keys[place] for place in places]


def hashes_of(
    read: Callable[[object, bool], object], keys: Sequence[object]
) -> tuple[FieldDigest, ...]:
    """Hash the examples at ``keys``, without the fields that differ between two readings."""
    pairs = [[rounded(read(key, True)) for _ in range(2)] for key in keys]
    again = field_digests([second for _, second in pairs])
    return tuple(field for field in field_digests([first for first, _ in pairs]) if field in again)


def rounded(example: object) -> Example:
    """Copy the values that were hashed out of each field."""
    found: Example = {}
    for name, field in fields_in(example):
        with suppress(Exception):
            found[name] = list(itertools.islice(_values(field), 2 * VALUES))
    return found


def _values(value: Any) -> Iterator[Value]:
    if isinstance(value, float):
        yield float(f"{value:.2g}")
    elif isinstance(value, int):
        yield int(value)
    elif isinstance(value, (str, os.PathLike)):
        yield text_of(value)
    elif isinstance(value, bytes):
        yield from value[:: len(value) // VALUES | 1]
    elif isinstance(value, Mapping):
        yield from _values([value[key] for key in sorted(value, key=str)])
    elif isinstance(value, (list, tuple)):
        for item in value:
            yield from _values(item)
    elif is_array(value):
        array = value if hasattr(value, "reshape") else sys.modules["numpy"].asarray(value)
        flat = array.reshape(-1)
        yield from _values(flat[:: len(flat) // VALUES | 1].tolist())


def field_digests(examples: Sequence[Example]) -> tuple[FieldDigest, ...]:
    """Return a digest for each field of ``examples`` that has values."""
    names = sorted({name for example in examples for name in example if example[name]})
    return tuple(
        _digest(name, [example.get(name, []) for example in examples])
        for name in names[:MOST_FIELDS]
    )


def _digest(name: str, column: Sequence[Sequence[Value]]) -> FieldDigest:
    texts = [ascii(values).encode() for values in column]
    distinct = {value for values in column for value in values}
    is_constant = len(distinct) == 1 or (len(texts) > 1 and len(set(texts)) == 1)
    size = 0 if is_constant else len(zlib.compress(b"".join(texts)))
    kind = "floats" if any(isinstance(value, float) for value in distinct) else "exact"
    return FieldDigest(name, kind, size, tuple(zlib.crc32(text) % 2**16 for text in texts))


def hashes_agree(ours: DataDescription, theirs: DataDescription) -> bool:
    """Compare by the largest field, ignoring fields that only one side could read."""
    their_hashes = {field.name: field.hashes for field in theirs.fields}
    compared = dict[FieldDigest, bool]()
    for field in ours.fields:
        if field.name in their_hashes:
            pairs = zip(field.hashes, their_hashes[field.name], strict=False)
            tolerance = FLOAT_TOLERANCE if field.kind == "floats" else 0.0
            compared[field] = sum(a != b for a, b in pairs) <= tolerance * len(field.hashes)
    if ours.fields and not compared:
        return False
    varied = [field for field in compared if field.size]
    if not varied:
        return all(compared.values())
    return compared[max(varied, key=lambda field: field.size)]


def only_stream(data: DataDescription, entries: Sequence[CatalogEntry]) -> CatalogEntry | None:
    """Return the run's one hashed stream of this order, unless a later node has recognized it.

    Its hashes may not agree, since a stream without a name had the seeds of its node.
    """
    streams = [entry for entry in entries if entry.data.order == data.order and not entry.data.name]
    is_hashed = all(entry.data.fields and not entry.from_parent for entry in streams)
    is_only = len({entry.cursor for entry in streams}) == 1
    return streams[0] if is_hashed and is_only and not (data.length or data.name) else None
