"""Finds the objects nested in a sampler or a data set, regardless of attribute names."""

from types import ModuleType
from typing import Any

DEPTH = 6
MOST_PARTS = 2000
MOST_ITEMS = 64
"""A longer list or dict is assumed to hold examples, and is not searched."""


def parts_of(whole: object, without: object = None) -> list[Any]:
    """Return ``whole`` and the distinct objects nested in its attributes, breadth first.

    The search does not enter ``without``, such as the data set that a sampler refers to.
    """
    found = {id(whole): whole}
    level = [whole]
    for _ in range(DEPTH):
        members = [member for part in level for member in _members(part) if member is not without]
        level = []
        for member in members:
            is_value = isinstance(member, int | float | str | bytes | type | ModuleType | None)
            if not is_value and id(member) not in found and len(found) < MOST_PARTS:
                found[id(member)] = member
                level.append(member)
    return list(found.values())


def _members(part: Any) -> list[object]:
    if type(part) in (list, tuple, dict):
        if len(part) > MOST_ITEMS:
            return []
        return list(part.values() if isinstance(part, dict) else part)
    try:
        return list(object.__getattribute__(part, "__dict__").values())
    except AttributeError:
        return []


def has_method(part: object, name: str) -> bool:
    """Whether ``part.__class__``, which a wrapper may override, has this method."""
    return callable(getattr(part.__class__, name, None))


def length_of(part: Any) -> int | None:
    """``len(part)``, or None if it has no length."""
    try:
        return len(part)
    except (TypeError, NotImplementedError):
        return None
