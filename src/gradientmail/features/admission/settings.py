"""Turns the settings that a class declares into text, by their exact names."""

import inspect
import re
from collections.abc import Container, Mapping
from enum import Enum
from numbers import Real
from typing import Any

from gradientmail.features.admission.jobs import OTHER, Settings
from gradientmail.utils.project_sources import is_from_library

KERNEL_OPTIONS = ("fused", "foreach", "capturable")
"""The options of PyTorch's optimizers that depend on the device."""
_HARMLESS = re.compile(r"[-+.\de]+|\[[\d, ]*\]|True|False|None|[a-z][a-z\d_]{0,23}|[A-Z_]{1,24}")
"""Numbers and short words. Any other text may be a path or a secret, whatever its name."""
LONGEST = 64
"""A longer list is assumed to hold data, not settings."""


def declared_by(kind: type) -> dict[str, bool]:
    """Return the arguments of a class and its bases, and whether a library declares each."""
    names: dict[str, bool] = {}
    for base in kind.__mro__:
        if inspect.isfunction(constructor := vars(base).get("__init__")):
            for name in list(inspect.signature(constructor).parameters)[1:]:
                names[name] = names.get(name, False) or is_from_library(base)
    return names


def settings_of(
    topic: str,
    values: Mapping[str, Any],
    declared: Mapping[str, bool],
    may_differ: Container[str] = (),
) -> Settings:
    """Describe ``values`` under the name ``topic``, given what their class has ``declared``.

    A library's settings are compared, except for those that ``may_differ``. No list can say which
    names in the script's own class are workers, paths or secrets, so only its fractions are
    compared. The remaining numbers and booleans go under ``OTHER``. Other values are not stored.
    """
    found: Settings = {}
    for name, value in values.items():
        is_compared = name in declared and name not in may_differ
        is_compared = is_compared and (declared[name] or _are_fractions(value))
        leaves = flattened(f"{topic}.{name}", value if is_compared else None)
        texts = {key: text for key, text in leaves.items() if _HARMLESS.fullmatch(text)}
        if not texts and isinstance(value, Real):
            texts = flattened(f"{OTHER}{topic}.{name}", value)
        found |= texts
    return found


def _are_fractions(value: object) -> bool:
    values = value if isinstance(value, (list, tuple)) else [value]
    return all(isinstance(each, float) and abs(each) <= 1 for each in values)


def flattened(name: str, value: object) -> Settings:
    """Return the numbers, booleans and single words in a nested ``value``, by dotted name."""
    if isinstance(value, Enum):
        return flattened(name, value.value)
    if isinstance(value, bool) or (isinstance(value, str) and value.isidentifier()):
        return {name: str(value)}
    if isinstance(value, Real):
        return {name: f"{float(value):.7g}"}
    if isinstance(value, (list, tuple)) and len(value) <= LONGEST:
        return flattened(name, dict(enumerate(value)))
    found: Settings = {}
    if isinstance(value, Mapping):
        if numbers := [key for key in value if isinstance(key, int)]:  # indices or milestones
            found[f"{name}.keys"] = str(sorted(numbers))
        for key, item in value.items():
            found |= flattened(f"{name}.{key}", item)
    return found


def changes(now: Mapping[str, str], before: Mapping[str, str]) -> list[str]:
    """Describe each changed setting. New settings are ignored, since library upgrades add some."""
    return [
        f"{name} is {value} instead of {before[name]}"
        for name, value in now.items()
        if before.get(name, value) != value
    ]
