"""Fingerprints examples, with one digest for each field. Nothing in this module raises.

Unreadable values, such as a date or an open file, are skipped. Of a path, only the file name
counts, because folders differ between machines.
"""

import itertools
import os
import re
import sys
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import fields, is_dataclass
from types import ModuleType
from typing import Any

from gradientmail.exchange.catalog import FieldDigest
from gradientmail.session.data.contents import VALUES

MOST_FIELDS = 32
DEPTH = 4
"""Mappings and objects are searched for fields up to this depth."""
_PATH = re.compile(r"(?:[/~][^\n]{0,999}|\S{0,999})/([^/\n]{1,255})")

type Value = int | float | str
type Example = dict[str, list[Value]]
"""Some values of each readable field of an example, by the field's name."""


def read_example(example: object) -> Example:
    """Copy up to about ``VALUES`` values out of each field."""
    found: Example = {}
    with suppress(Exception):
        for name, field in itertools.islice(_fields(example, "", DEPTH), MOST_FIELDS):
            with suppress(Exception):
                found[name] = list(itertools.islice(_values(field), 2 * VALUES))
    return found


def _fields(value: Any, name: str, depth: int) -> Iterator[tuple[str, object]]:
    members = _members(value, is_example=not name)
    if members is None:
        yield name[:80] or "0", value
    elif depth:
        for key, member in itertools.islice(members.items(), MOST_FIELDS):
            yield from _fields(member, f"{name}.{key}" if name else str(key), depth - 1)


def _members(value: Any, *, is_example: bool) -> Mapping[Any, object] | None:
    """Return the named parts of a mapping, an object or an example's tuple; None for a leaf."""
    if isinstance(value, Mapping):
        return value
    if isinstance(value, (list, tuple)):
        return dict(enumerate(value)) if is_example and len(value) <= MOST_FIELDS else None
    if isinstance(value, (int, str, os.PathLike, type, ModuleType)) or _is_array(value):
        return None
    if is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in fields(value)}
    return getattr(value, "__dict__", None)


def _is_array(value: object) -> bool:
    return any(hasattr(value, name) for name in ("reshape", "__array__", "__array_interface__"))


def _values(value: Any) -> Iterator[Value]:
    if isinstance(value, float):
        yield float(f"{value:.2g}")  # the last digits differ between machines
    elif isinstance(value, int):
        yield int(value)
    elif isinstance(value, (str, os.PathLike)):
        path = _PATH.fullmatch(str(value))
        yield path[1] if path else str(value)[: 16 * VALUES]
    elif isinstance(value, bytes):
        yield from value[:: len(value) // VALUES | 1]
    elif isinstance(value, Mapping):
        yield from _values([value[key] for key in sorted(value, key=str)])
    elif isinstance(value, (list, tuple)):
        for item in value:
            yield from _values(item)
    elif _is_array(value):
        yield from _values(_array_values(value))


def _array_values(value: Any) -> list[object]:
    if not hasattr(value, "reshape"):
        value = sys.modules["numpy"].asarray(value)
    flat = value.reshape(-1)
    return flat[:: len(flat) // VALUES | 1].tolist()


def field_digests(examples: Sequence[Example]) -> tuple[FieldDigest, ...]:
    """A digest for each field of ``examples`` that has values."""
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
    types = {type(value) for values in column for value in values}
    if float in types:
        kind = "floats"
    elif str in types:
        kind = "text"
    else:
        kind = "integers"
    return FieldDigest(name, kind, size, tuple(zlib.crc32(text) % 2**16 for text in texts))
