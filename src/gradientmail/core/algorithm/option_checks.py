"""Checks for single options. Each takes an option's name and value, and returns the value to keep.

A bad value raises ``ValueError`` whatever its type is, so that one ``except`` catches them all.
"""

# ruff: noqa: TRY004

import math
import operator
from collections.abc import Callable
from numbers import Real
from typing import Any

type OptionCheck = Callable[[str, Any], Any]

LARGEST_COUNT = 2**53
"""An integer option may be at most this large, so that every JSON reader keeps it exact."""


def count(*, least: int, optional: bool = False) -> OptionCheck:
    """Return a check for an integer, which converts NumPy's. An ``optional`` one may be None."""
    allowed = f"a whole number from {least} to 2**53"
    if optional:
        allowed += " or None"

    def check(name: str, value: Any) -> int | None:
        if optional and value is None:
            return None
        try:
            number = operator.index(value)
        except TypeError:
            number = None
        if number is None or isinstance(value, bool) or not least <= number <= LARGEST_COUNT:
            raise ValueError(f"{name}={value!r} is not {allowed}")
        return number

    return check


def share(name: str, value: object) -> float:
    """Check for a number in [0, 1)."""
    number = _float_or_nan(value)
    if not 0 <= number < 1:
        raise ValueError(f"{name}={value!r} is not a finite number at least 0 and below 1")
    return number


def positive(name: str, value: object) -> float:
    """Check for a finite number over 0."""
    number = _float_or_nan(value)
    if not 0 < number < math.inf:
        raise ValueError(f"{name}={value!r} is not a finite number over 0")
    return number


def positive_or(*words: str | None) -> OptionCheck:
    """Return a check for a finite number over 0, or one of these words."""

    def check(name: str, value: object) -> object:
        if isinstance(value, str | None) and value in words:
            return value
        if not 0 < _float_or_nan(value) < math.inf:
            allowed = ", ".join(map(repr, words))
            raise ValueError(f"{name}={value!r} is not a finite number over 0, or one of {allowed}")
        return _float_or_nan(value)

    return check


def optional_flag(name: str, value: object) -> bool | None:
    """Accept None, and what ``flag`` accepts."""
    return None if value is None else flag(name, value)


def flag(name: str, value: object) -> bool:
    """Check for True or False."""
    if not isinstance(value, bool):
        raise ValueError(f"{name}={value!r} is neither True nor False")
    return value


def text(name: str, value: object) -> str:
    """Check for a string."""
    if not isinstance(value, str):
        raise ValueError(f"{name}={value!r} is not a string")
    return value


def optional_name(name: str, value: object) -> str | None:
    """Check for a string that is not empty, or None."""
    if value is None or (isinstance(value, str) and value):
        return value
    raise ValueError(f"{name}={value!r} is neither a name nor None")


def option_names(name: str, value: object) -> tuple[str, ...] | None:
    """Check for the list that ``DiLoCo.auto`` makes, or None."""
    if value is None:
        return None
    if not isinstance(value, (list, tuple)):
        raise ValueError(f"{name}={value!r} is not a list; call DiLoCo.auto()")
    return tuple(value)


def one_of(*words: str | None) -> OptionCheck:
    """Return a check for one of these words."""

    def check(name: str, value: object) -> object:
        if not isinstance(value, str | None) or value not in words:
            raise ValueError(f"{name}={value!r} is not one of {', '.join(map(repr, words))}")
        return value

    return check


def instance_of(*classes: type) -> OptionCheck:
    """Return a check for an instance of one of these classes."""

    def check(name: str, value: object) -> object:
        if not isinstance(value, classes):
            allowed = ", ".join(f"{cls.__name__}()" for cls in classes)
            raise ValueError(f"{name}={value!r} is not one of {allowed}")
        return value

    return check


def _float_or_nan(value: object) -> float:
    if isinstance(value, bool) or not isinstance(value, Real):
        return math.nan
    try:
        return float(value) + 0.0  # turns -0.0 into 0.0, which is written differently in JSON
    except OverflowError:
        return math.nan
