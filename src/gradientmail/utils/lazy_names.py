"""Lets a package offer names whose modules are imported only when they are first used."""

import sys
from collections.abc import Mapping
from importlib import import_module
from importlib.util import find_spec
from typing import Any


def import_name(package: str, name: str, modules: Mapping[str, str]) -> Any:
    """Implement a package's ``__getattr__``: return one of its names, or one of its submodules.

    ``modules`` maps each name to the module that defines it.
    """
    if name in modules:
        value = getattr(import_module(modules[name]), name)
        setattr(sys.modules[package], name, value)
        return value
    if name.isidentifier() and not name.startswith("_") and find_spec(f"{package}.{name}"):
        return import_module(f"{package}.{name}")
    raise AttributeError(f"module {package!r} has no attribute {name!r}")
