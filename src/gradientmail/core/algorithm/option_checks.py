"""Checks for single options of a run. They convert numbers such as NumPy's to Python's types.

A bad value raises ``ValueError`` whatever its type is, so that one ``except`` catches them all.
"""

# ruff: noqa: TRY004

import math
import operator
from collections.abc import Callable
from numbers import Real
from typing import Any

type OptionCheck = Callable[[str, Any], Any]
"""Takes an option's name and value. Returns the value to keep, or raises ``ValueError``."""

LARGEST_COUNT = 2**53
"""An integer option may be at most this large, so that every JSON reader keeps it exact."""


def whole_number(*, least: int, optional: bool = False) -> OptionCheck:
    """Return a check that accepts an integer from ``least`` on, and None if ``optional``."""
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


def fraction(name: str, value: object) -> float:
    """Return ``value`` as a float, or raise ``ValueError`` unless it is in [0, 1)."""
    number = _float_or_nan(value)
    if not 0 <= number < 1:
        raise ValueError(f"{name}={value!r} is not a finite number at least 0 and below 1")
    return number


def positive_number(name: str, value: object) -> float:
    """Return ``value`` as a float, or raise ``ValueError`` unless it is finite and over 0."""
    number = _float_or_nan(value)
    if not 0 < number < math.inf:
        raise ValueError(f"{name}={value!r} is not a finite number over 0")
    return number


def flag(name: str, value: object) -> bool:
    """Return ``value``, or raise ``ValueError`` unless it is True or False."""
    if not isinstance(value, bool):
        raise ValueError(f"{name}={value!r} is neither True nor False")
    return value


def text(name: str, value: object) -> str:
    """Return ``value``, or raise ``ValueError`` unless it is a string."""
    if not isinstance(value, str):
        raise ValueError(f"{name}={value!r} is not a string")
    return value


def one_of(*words: str | None) -> OptionCheck:
    """Return a check that accepts only one of ``words``."""

    def check(name: str, value: object) -> object:
        if not isinstance(value, str | None) or value not in words:
            raise ValueError(f"{name}={value!r} is not one of {', '.join(map(repr, words))}")
        return value

    return check


def instance_of(*classes: type) -> OptionCheck:
    """Return a check that accepts only an instance of one of ``classes``."""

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
