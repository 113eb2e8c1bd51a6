"""Finds the attributes that a model's forward pass reads and writes, without running it.

A tensor or a plain list on a module may hold constants of the model, or results. Its values do not
reveal which of the two it is. It is assumed to hold results if the code of the forward pass
overwrites it before any use. For a list, it is enough that this code never mentions it.
"""

import dis
import inspect
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from functools import singledispatchmethod
from types import CodeType
from weakref import WeakKeyDictionary

_overwritten: WeakKeyDictionary[type, dict[str, frozenset[str]]] = WeakKeyDictionary()
"""The results of ``overwritten_by``. The keys are weak, since a class may refer to its module."""


def named_by(method: str, modules: Iterable[object]) -> set[str]:
    """Collect the names that appear in the code of ``method``, in the classes of ``modules``.

    If such a name is a method or property of one of these classes, its code is searched too.
    """
    kinds = {base for module in modules for base in type(module).__mro__}
    return {method}.union(*(code.co_names for code in _reached(method, kinds)))


def overwritten_by(method: str, kind: type) -> frozenset[str]:
    """The attributes that ``method`` of the class ``kind`` assigns, and never reads before that.

    ``self.attn = scores.softmax(-1)`` counts. ``self.table = self.table.to(device)`` does not. An
    assignment that a branch can skip counts only if nothing reads the attribute.
    """
    known = _overwritten.setdefault(kind, {})
    if method not in known:
        known[method] = _assigned_first(_reached(method, kind.__mro__))
    return known[method]


def _assigned_first(codes: Iterable[CodeType]) -> frozenset[str]:
    assigned, read = set[str](), set[str]()
    for code in codes:
        fresh, skippable_until = set[str](), 0
        for one in dis.get_instructions(code):
            if one.opname == "STORE_ATTR":
                assigned.add(one.argval)
                if one.offset >= skippable_until:
                    fresh.add(one.argval)
            elif one.opcode in dis.hasjrel:
                skippable_until = max(skippable_until, one.argval)
            elif one.opname in ("LOAD_ATTR", "LOAD_CONST") and isinstance(one.argval, str):
                read |= {one.argval} - fresh  # a constant may be the argument of ``getattr``
    return frozenset(assigned - read)


def _reached(method: str, kinds: Collection[type]) -> Iterator[CodeType]:
    """The code of ``method`` in ``kinds``, and of their methods and properties that it names."""
    found, pending = set[str](), {method}
    while pending:
        found |= pending
        members = (vars(kind).get(name) for kind in kinds for name in pending)
        codes = [code for member in members if member is not None for code in _codes(member)]
        yield from codes
        pending = {name for code in codes for name in code.co_names} - found


def _codes(member: object) -> Iterator[CodeType]:
    """The code of a class's member, with nested code and the code behind decorators."""
    seen, pending = dict[int, object](), [member]
    while pending:
        one = pending.pop()
        if id(one) in seen:
            continue
        seen[id(one)] = one
        if type(one) is CodeType:
            yield one
            pending += one.co_consts
        elif hasattr(type(one), "__get__"):
            pending += _inside(one)


def _inside(member: object) -> list[object]:
    """What a function or a descriptor may run: its own code, or the functions that it wraps."""
    found: list[object] = []
    if isinstance(member, property):
        found = [member.fget]
    elif isinstance(member, (staticmethod, classmethod)):
        found = [member.__func__]
    elif isinstance(member, singledispatchmethod):
        found = [*member.dispatcher.registry.values()]
    elif inspect.isfunction(member):
        found = [getattr(member, "__wrapped__", member.__code__)]
        for cell in () if hasattr(member, "__wrapped__") else member.__closure__ or ():
            with suppress(ValueError):  # the cell is empty
                found.append(cell.cell_contents)
    else:  # such as ``lru_cache`` and ``cached_property``
        with suppress(AttributeError):
            found = [*object.__getattribute__(member, "__dict__").values()]
    return found
