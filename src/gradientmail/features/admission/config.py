"""Turns the argument ``config`` into exact text, by the dotted name of each value."""

import json
import os
from argparse import Namespace
from collections.abc import Mapping, Sequence
from dataclasses import fields, is_dataclass
from enum import Enum
from types import SimpleNamespace
from typing import Any

from gradientmail.features.admission.jobs import Settings

MOST_CHARACTERS = 2**18


def entries_of(value: object) -> Mapping[Any, Any] | None:
    """Return a mapping, a namespace or a dataclass as a mapping; None for anything else."""
    if isinstance(value, Mapping):
        return value
    if isinstance(value, (Namespace, SimpleNamespace)):
        return vars(value)
    if is_dataclass(value) and not isinstance(value, type):
        return {each.name: getattr(value, each.name, None) for each in fields(value)}
    return None


def described(config: object) -> Settings:
    """Return each value of ``config`` as JSON, under a name such as ``config.model.dropout``.

    Raises ``TypeError`` for what has no lasting text, and ``ValueError`` if there is too much.
    """
    if config is None:
        return {}
    entries = entries_of(config)
    if entries is None:
        raise TypeError(
            f"config must be a mapping, a namespace or a dataclass, not {type(config).__name__}"
        )
    leaves = _leaves("config", _plain(entries, "config")) if entries else {}
    if sum(len(name) + len(text) for name, text in leaves.items()) > MOST_CHARACTERS:
        raise ValueError(f"config has over {MOST_CHARACTERS:,} characters: leave out its data")
    return leaves


def _leaves(name: str, value: object) -> Settings:
    if not (isinstance(value, dict) and value):
        return {name: json.dumps(value, ensure_ascii=False, sort_keys=True)}
    found: Settings = {}
    for key, item in value.items():
        found |= _leaves(f"{name}.{key}", item)
    return found


def _plain(value: Any, name: str) -> object:
    """Return ``value`` in the types of JSON, so that equal values have the same text."""
    if isinstance(value, Enum):
        return _plain(value.value, name)
    if isinstance(value, float) and value.is_integer():
        return int(value)
    if value is None or isinstance(value, (str, int, float)):
        return value
    if (entries := entries_of(value)) is not None:
        return {str(key): _plain(item, f"{name}.{key}") for key, item in entries.items()}
    if isinstance(value, (set, frozenset)):
        return sorted((_plain(item, name) for item in value), key=str)
    if isinstance(value, Sequence):
        return [_plain(item, name) for item in value]
    if hasattr(value, "__qualname__"):  # a class or a function
        return value.__qualname__
    if hasattr(value, "tolist"):  # an array
        return _plain(value.tolist(), name)
    text = os.fsdecode(value) if isinstance(value, os.PathLike) else str(value)
    if " at 0x" in text:
        raise TypeError(
            f"{name} is a {type(value).__name__}, whose text differs in each process: leave it "
            "out of config, or give its settings there"
        )
    return text
