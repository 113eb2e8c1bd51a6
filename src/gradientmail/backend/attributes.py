"""Finds the attributes that a model's forward pass may read, without running it.

A plain list on a module may hold constants of the model, or results that the program collects. Its
values do not reveal which of the two it is. If the code of the forward pass never mentions the
list, the list is assumed to hold results.
"""

import inspect
from collections.abc import Iterable, Iterator
from types import CodeType


def named_by(method: str, modules: Iterable[object]) -> set[str]:
    """Collect the names that appear in the code of ``method``, in the classes of ``modules``.

    If such a name is a method or property of one of these classes, its code is searched too.
    """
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
