"""Writes a mailbox's JSON objects in a canonical form, and validates them as untrusted input.

A *reader* takes a decoded value and its location, such as ``round.theta.size``. It returns the
checked value, or raises a ``ProtocolError`` that names the location. Each field of a record in
``records.py`` is annotated with its reader.
"""

import json
import math
import reprlib
from collections.abc import Buffer, Callable, Container, Iterable, Mapping
from dataclasses import MISSING, fields
from itertools import pairwise
from typing import Any

from gradientmail.errors import ProtocolError

type Reader = Callable[[object, str], Any]

LAST_SECOND = 2**37
"""No clock shows a later time, which is beyond the year 6000."""
INT_LIMIT = 2**63
"""Bound on the magnitude of integers in a record, so that they fit into 64 bits."""

NESTING_LIMIT = 32
"""The most nesting levels allowed in a free-form value; a run's options need three."""

show = reprlib.Repr(maxstring=80, maxother=80, maxlist=4, maxdict=4, maxlevel=2).repr
"""Returns a value's ``repr``, cut short so that untrusted input cannot flood a message."""


def canonical(value: object) -> bytes:
    r"""Encode ``value`` as JSON with sorted keys, no white space, and non-ASCII as ``\u`` escapes.

    Dataclasses become objects. A field is left out if it has its default value. Raises
    ``ValueError`` for NaN and infinity, which JSON cannot express.
    """
    text = json.dumps(value, default=_plain, sort_keys=True, separators=(",", ":"), allow_nan=False)
    return text.encode("ascii")


def _plain(value: Any) -> dict[str, object]:
    """A mapping or a dataclass as a dict. ``json`` converts its members in turn."""
    if isinstance(value, Mapping):
        return dict(value)
    members = {field: getattr(value, field.name) for field in fields(value)}
    return {field.name: member for field, member in members.items() if member != field.default}


def parse(data: Buffer, what: str, limit: int) -> object:
    """Decode one JSON document of at most ``limit`` bytes, else ``ProtocolError``.

    Stricter than ``json.loads``: UTF-8 only, no NaN or Infinity, no key twice in an object.
    """
    size = memoryview(data).nbytes
    if size > limit:
        raise ProtocolError(f"{what} has {size} bytes, more than the {limit} it may have")
    try:
        return json.loads(
            str(data, "utf-8"), object_pairs_hook=_unique, parse_constant=_no_constant
        )
    except ValueError as error:  # not UTF-8, not JSON, an integer of thousands of digits
        raise ProtocolError(f"{what} is not valid JSON: {error}") from None
    except RecursionError:
        raise ProtocolError(f"{what} is nested too deeply") from None


def _unique(pairs: list[tuple[str, object]]) -> dict[str, object]:
    members = dict(pairs)
    if len(members) != len(pairs):
        raise ValueError("an object has the same key twice")
    return members


def _no_constant(name: str) -> object:
    raise ValueError(f"{name} is not a JSON value")


def wrong(where: str, value: object, expected: str) -> ProtocolError:
    """The error for a value of the wrong type or range."""
    return ProtocolError(f"{where} is {show(value)}, expected {expected}")


def _such_that(accept: Callable[[Any], bool], expected: str) -> Reader:
    def read(value: object, where: str) -> object:
        if not accept(value):
            raise wrong(where, value, expected)
        return value

    return read


def _is_finite(value: object) -> bool:
    """Whether ``value`` is a finite float or a 64-bit integer. Integers are not converted."""
    if type(value) is int:
        return abs(value) < INT_LIMIT
    return type(value) is float and math.isfinite(value)


def text(accept: Callable[[str], bool], expected: str) -> Reader:
    """A reader for a string for which ``accept`` returns True."""
    return _such_that(lambda value: type(value) is str and accept(value), expected)


def integer(low: int = 0, high: int = INT_LIMIT - 1) -> Reader:
    """A reader for an integer from ``low`` to ``high``. It refuses bools and floats."""
    expected = f"an integer from {low} to {high}"
    return _such_that(lambda value: type(value) is int and low <= value <= high, expected)


signed_number = _such_that(_is_finite, "a finite number")
number = _such_that(
    lambda value: _is_finite(value) and value >= 0, "a finite number that is not negative"
)
wall_time = _such_that(
    lambda value: _is_finite(value) and 0 <= value < LAST_SECOND, "seconds since 1970"
)
boolean = _such_that(lambda value: type(value) is bool, "true or false")
any_text = text(lambda _: True, "a string")


def optional(reader: Reader) -> Reader:
    """A reader that returns None for ``null``, and passes any other value to ``reader``."""
    return lambda value, where: None if value is None else reader(value, where)


def sequence(reader: Reader, limit: int | None = None) -> Reader:
    """A reader for a list of at most ``limit`` items, each read by ``reader``. Returns a tuple."""

    def read(value: object, where: str) -> tuple[Any, ...]:
        if type(value) is not list or (limit is not None and len(value) > limit):
            raise wrong(where, value, "a list" if limit is None else f"a list of {limit} or fewer")
        return tuple(reader(item, f"{where}[{i}]") for i, item in enumerate(value))

    return read


def mapping(reader: Reader) -> Reader:
    """A reader for an object with any keys, whose values are each read by ``reader``."""

    def read(value: object, where: str) -> dict[str, Any]:
        if type(value) is not dict:
            raise wrong(where, value, "an object")
        return {key: reader(item, f"{where}[{show(key)}]") for key, item in value.items()}

    return read


def or_default(reader: Reader, default: object) -> Reader:
    """Like ``reader``, but a bad value becomes ``default``. Use it for informational fields."""

    def read(value: object, where: str) -> Any:
        try:
            return reader(value, where)
        except ProtocolError:
            return default

    return read


def pair(first: Reader, second: Reader) -> Reader:
    """A reader for a list of exactly two values. It returns a tuple."""

    def read(value: object, where: str) -> tuple[Any, Any]:
        if type(value) is not list or len(value) != 2:
            raise wrong(where, value, "a list of two")
        return first(value[0], f"{where}[0]"), second(value[1], f"{where}[1]")

    return read


def free_object(value: object, where: str) -> dict[str, Any]:
    """Read an object with arbitrary members, provided that ``canonical`` can write them."""
    if type(value) is not dict:
        raise wrong(where, value, "an object")
    _check_free(value, where, NESTING_LIMIT)
    return value


def _check_free(value: object, where: str, levels: int) -> None:
    if isinstance(value, (dict, list)) and not levels:
        raise ProtocolError(f"{where} is nested more than {NESTING_LIMIT} levels deep")
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list):
        for item in value:
            _check_free(item, where, levels - 1)
    elif isinstance(value, (int, float)) and not isinstance(value, bool):
        signed_number(value, where)


def annotated[T](cls: type[T]) -> Callable[[object, str], T]:
    """A reader for a dataclass whose fields are ``Annotated`` with their readers.

    Fields with defaults are optional.
    """
    members: Any = vars(cls)["__dataclass_fields__"].values()
    readers = {field.name: field.type.__metadata__[-1] for field in members}
    with_default = {
        field.name
        for field in members
        if field.default is not MISSING or field.default_factory is not MISSING
    }
    return instance(cls, readers, may_lack=with_default)


def instance[T](
    cls: type[T], readers: Mapping[str, Reader], may_lack: Container[str] = ()
) -> Callable[[object, str], T]:
    """A reader that turns an object into ``cls(**members)``, ignoring members without a reader.

    A ``ValueError`` from ``cls`` becomes a ``ProtocolError``.
    """

    def read(value: object, where: str) -> T:
        if type(value) is not dict:
            raise wrong(where, value, "an object")
        missing = [name for name in readers if name not in value and name not in may_lack]
        if missing:
            raise ProtocolError(f"{where} has no {' and no '.join(missing)}")
        members = {
            name: reader(value[name], f"{where}.{name}")
            for name, reader in readers.items()
            if name in value
        }
        try:
            return cls(**members)
        except ValueError as error:
            raise ProtocolError(f"{where}: {error}") from None

    return read


def strictly_increasing(items: Iterable[Any]) -> bool:
    """Whether every item is greater than the one before: sorted, none twice."""
    return all(left < right for left, right in pairwise(items))
