"""Turns the settings that a class declares into text, by their exact names."""

import inspect
import re
from collections.abc import Container, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from numbers import Real
from typing import Any, TypeGuard

from gradientmail.features.admission.config import entries_of
from gradientmail.features.admission.jobs import NONE, OTHER, Settings
from gradientmail.utils.project_sources import is_from_library

KERNEL_OPTIONS = ("fused", "foreach", "capturable")
"""The options of PyTorch's optimizers that depend on the device."""
_HARMLESS = re.compile(r"[-+.\de]+|\[[\d, ]*\]|True|False|None|[a-z][a-z\d_]{0,23}|[A-Z_]{1,24}")
"""Numbers and short words. Any other text may be a path or a secret, whatever its name."""
_NAME = re.compile(r"[a-z_][a-z\d_]{0,31}")
"""The keys that look like the name of a setting."""
LONGEST = 64
"""A longer list is assumed to hold data, not settings."""
MOST_KEYS = 256
"""So is a larger mapping."""
LEAST_PIN = 1000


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
    names in the script's own class are workers, paths or secrets, so only its fractions and Nones
    are compared, also inside a mapping. The remaining numbers and booleans go under ``OTHER``.
    Other values are not stored.
    """
    found: Settings = {}
    for key, value in values.items():
        name = f"{topic}.{key}"
        if key in declared and key not in may_differ:
            found |= _of_library(name, value) if declared[key] else _of_script(name, value)
        else:
            found |= _only_logged(name, value)
    return found


def _of_library(name: str, value: object) -> Settings:
    leaves = flattened(name, value, has_nones=True)
    return {
        key: text for key, text in leaves.items() if _HARMLESS.fullmatch(text) and "/" not in key
    }


def _of_script(name: str, value: object) -> Settings:
    entries = entries_of(value)
    if entries is None:
        is_compared = value is None or _are_fractions(value)
        return _of_library(name, value) if is_compared else _only_logged(name, value)
    found: Settings = {}
    for key in entries if len(entries) <= MOST_KEYS else ():
        with suppress(Exception):  # a configuration may compute a value, and lack what it needs
            if isinstance(key, str) and _NAME.fullmatch(key) and not _may_be_pin(entries[key]):
                found |= _of_script(f"{name}.{key}", entries[key])
    return found


def _may_be_pin(value: object) -> bool:
    """A whole configuration also has its credentials, and a long number may be one of them."""
    return isinstance(value, int) and abs(value) >= LEAST_PIN


def _only_logged(name: str, value: object) -> Settings:
    return flattened(OTHER + name, value) if isinstance(value, Real) else {}


def _are_fractions(value: object) -> bool:
    values = value if _is_list(value) else [value]
    return all(isinstance(each, float) and abs(each) <= 1 for each in values)


def _is_list(value: object) -> TypeGuard[Sequence[Any]]:
    return isinstance(value, Sequence) and not isinstance(value, (str, bytes))


def flattened(name: str, value: object, *, has_nones: bool = False) -> Settings:
    """Return the numbers, booleans and single words in a nested ``value``, by dotted name."""
    if value is None and has_nones:
        return {name: NONE}
    if isinstance(value, Enum):
        return flattened(name, value.value)
    if isinstance(value, bool) or (isinstance(value, str) and value.isidentifier()):
        return {name: str(value)}
    if isinstance(value, Real):
        return {name: f"{float(value):.7g}"}
    if _is_list(value) and len(value) <= LONGEST:
        return flattened(name, dict(enumerate(value)), has_nones=has_nones)
    found: Settings = {}
    if isinstance(value, Mapping):
        if numbers := [key for key in value if isinstance(key, int)]:  # indices or milestones
            found[f"{name}.keys"] = str(sorted(numbers))
        for key, item in value.items():
            found |= flattened(f"{name}.{key}", item, has_nones=has_nones)
    return found


def changes(now: Mapping[str, str], before: Mapping[str, str]) -> list[str]:
    """Describe each changed setting. New settings are ignored, since library upgrades add some."""
    return [
        f"{name} is {value} instead of {before[name]}"
        for name, value in now.items()
        if before.get(name, value) != value
    ]
