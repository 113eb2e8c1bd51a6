"""Loads frozen dataclasses that an earlier release pickled, before they had all their fields."""

from collections.abc import Sequence
from dataclasses import MISSING, fields
from typing import Any


def set_fields(instance: Any, state: Sequence[object]) -> None:
    """Serve as ``__setstate__``. ``state`` lists the values of the fields in order.

    A field that is added to a class has a default, and follows all other fields with defaults. So
    if ``state`` is too short, the last fields with defaults are the ones that it lacks.
    """
    stored = list(fields(instance))
    optional = [field for field in stored if field.default is not MISSING]
    while optional and len(stored) > len(state):
        added = optional.pop()
        stored.remove(added)
        object.__setattr__(instance, added.name, added.default)
    for field, value in zip(stored, state, strict=False):
        object.__setattr__(instance, field.name, value)
