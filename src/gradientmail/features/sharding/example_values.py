"""Copies numbers and text out of examples and batches, by field. Nothing in this module raises.

Unreadable values, such as a date or an open file, are skipped. Of a path, only the file name
counts, because folders differ between machines.
"""

import itertools
import os
import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import fields, is_dataclass
from types import ModuleType
from typing import Any

from gradientmail.features.sharding.contents import VALUES

MOST_FIELDS = 32
MOST_ROWS = 1024
DEPTH = 4
"""Mappings and objects are searched for fields up to this depth."""
_PATH = re.compile(r"(?:[/~][^\n]{0,999}|\S{0,999})/([^/\n]{1,255})")

type Value = int | float | str
type Example = dict[str, list[Value]]
"""Some values of each readable field of an example, by the field's name."""


def read_example(example: object) -> Example:
    """Copy up to ``2 * VALUES`` values out of each field."""
    return _read(fields_in(example))


def read_rows(batch: object) -> list[Example]:
    """Like ``read_example``, for each row of a batch, up to ``MOST_ROWS``."""
    with suppress(Exception):
        if isinstance(batch, list) and batch and _are_rows(batch):
            return list(map(read_example, batch[:MOST_ROWS]))
    columns = dict[str, list[Any]]()
    for name, field in fields_in(batch):
        with suppress(Exception):  # the field has no rows
            if not isinstance(field, (str, bytes)):
                columns[name] = list(field[:MOST_ROWS])
    count = max(map(len, columns.values()), default=0)
    rows = (
        _read((name, column[row]) for name, column in columns.items() if row < len(column))
        for row in range(count)
    )
    return list(rows) or [read_example(batch)]


def _are_rows(batch: list[Any]) -> bool:
    """Whether a list holds examples. PyTorch's collator makes a list of columns instead."""
    return len(batch) > MOST_FIELDS or all(
        isinstance(row, (Mapping, str, int, float)) for row in batch
    )


def _read(named: Iterable[tuple[str, object]]) -> Example:
    found: Example = {}
    for name, field in named:
        with suppress(Exception):
            found[name] = list(itertools.islice(_values(field), 2 * VALUES))
    return found


def fields_in(example: object) -> Iterator[tuple[str, Any]]:
    """Yield the dotted name and the value of up to ``MOST_FIELDS`` fields."""
    with suppress(Exception):
        yield from itertools.islice(_fields(example, "", DEPTH), MOST_FIELDS)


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
    if isinstance(value, (int, str, os.PathLike, type, ModuleType)) or is_array(value):
        return None
    if is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in fields(value)}
    return getattr(value, "__dict__", None)


def is_array(value: object) -> bool:
    """Whether ``value`` is an array of any framework, or an image."""
    return any(hasattr(value, name) for name in ("reshape", "__array__", "__array_interface__"))


def text_of(value: str | os.PathLike[str]) -> str:
    """Return the beginning of a text, or the file name of a path."""
    path = _PATH.fullmatch(str(value))
    return path[1] if path else str(value)[: 16 * VALUES]


def _values(value: Any) -> Iterator[Value]:
    if isinstance(value, float):
        yield float(value)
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
        values = _array_values(value)
        yield from values if values and type(values[0]) in (int, float) else _values(values)


def _array_values(value: Any) -> list[Any]:
    if not hasattr(value, "reshape"):
        value = sys.modules["numpy"].asarray(value)
    flat = value.reshape(-1)
    if len(value.shape) == 1 and isinstance(next(iter(flat[:1].tolist()), None), int):
        return flat[: 2 * VALUES].tolist()  # a stride would skip other tokens after an insertion
    return flat[:: len(flat) // VALUES | 1].tolist()
