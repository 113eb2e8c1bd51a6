"""Finds the attributes that a model's forward pass may read, without running it.

A plain list may hold constants or collected results, and its values do not show which. If the
forward pass never names the list, it is taken for results.
"""

import inspect
from collections.abc import Iterable, Iterator
from types import CodeType


def named_by(method: str, modules: Iterable[object]) -> set[str]:
    """The names in the code of the modules' ``method``, and of their methods that it names."""
    kinds = {base for module in modules for base in type(module).__mro__}
    found, pending = set[str](), {method}
    while pending:
        found |= pending
        members = (vars(kind).get(name) for kind in kinds for name in pending)
        pending = {name for member in members for name in _names(member)} - found
    return found


def _names(member: object) -> Iterator[str]:
    if isinstance(member, property):
        yield from _names(member.fget)
    elif inspect.isfunction(member):
        yield from _names(getattr(member, "__wrapped__", member.__code__))
    elif isinstance(member, CodeType):
        yield from member.co_names
        for constant in member.co_consts:
            yield from _names(constant)
