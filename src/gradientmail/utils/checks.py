"""Checks of the numbers and paths that users pass. Each raises ``TypeError`` or ``ValueError``."""

import operator
from pathlib import Path

MOST_SECONDS = 1e300
"""A duration may be at most this many seconds, so that sums of durations stay finite."""


def count_of(name: str, value: int) -> int:
    """Return ``value`` if it is a positive integer; else raise an error that names ``name``."""
    try:
        count = operator.index(value)
    except TypeError:
        raise TypeError(f"{name} must be an integer, not {value!r}") from None
    if isinstance(value, bool):
        raise TypeError(f"{name} must be an integer, not {value!r}")
    if count < 1:
        raise ValueError(f"{name} must be 1 or more, not {value!r}")
    if count >= 2**63:  # too long to print, perhaps, and to convert to a float
        raise ValueError(f"{name} must be less than 2**63")
    return count


def seconds_of(name: str, value: float) -> float:
    """Return ``value`` as positive, finite seconds; else raise an error that names ``name``."""
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise TypeError(f"{name} must be a number of seconds, not {value!r}")
    if not 0 < value <= MOST_SECONDS:
        raise ValueError(
            f"{name} must be a positive number of seconds, 1e300 at most, not {value!r}"
        )
    return float(value)


def share_of(name: str, value: float) -> float:
    """Return ``value`` if it is a number from 0 to 1; else raise an error that names ``name``."""
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise TypeError(f"{name} must be a number from 0 to 1, not {value!r}")
    if not 0 <= value <= 1:
        raise ValueError(f"{name} must be from 0 to 1, not {value!r}")
    return float(value)


def with_home(address: str) -> str:
    """Return a folder's address with a leading ``~`` expanded, and otherwise as it is."""
    return str(expanded("mailbox", address)) if address.startswith("~") else address


def expanded(name: str, path: str | Path) -> Path:
    """Return ``path`` with its ``~`` expanded; else raise an error that names ``name``."""
    try:
        return Path(path).expanduser()
    except RuntimeError:
        raise ValueError(f"{name}={str(path)!r} begins with an unknown home folder") from None
