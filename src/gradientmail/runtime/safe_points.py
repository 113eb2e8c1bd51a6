"""Finds the points at which another thread can be stopped without leaving a lock held.

An asynchronous exception may come anywhere, such as between the ``acquire`` and the ``release`` of
tqdm's lock. A safe point is just before a call or an operator, which might raise anyway, while no
function that handles a lock is running. Such functions are recognized by the names that they use.
"""

import dis
import re
import sys
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from types import CodeType, FrameType

_BY_HAND = re.compile(r"_?(acquire|release)(Lock)?")
_OF_LOCKS = re.compile(rf"{_BY_HAND.pattern}|(\w*_)?lock")
_UNINTERRUPTIBLE = ("__enter__", "__exit__", "__del__", "on_ignored")
"""The last is the exit's ``sys.unraisablehook``, in which a ``SystemExit`` would be lost."""
_OPERATIONS = re.compile(
    r"CALL(_KW|_FUNCTION_EX)?|(BINARY|STORE)_(SUBSCR|SLICE)|(BINARY|COMPARE|CONTAINS)_OP"
    r"|UNARY_(NEGATIVE|INVERT)|FOR_ITER"
)
_TOOL_IDS = (4, 3, 5, 2, 1, 0)
"""The ids of ``sys.monitoring``. The first two are not set aside for any kind of tool."""


@contextmanager
def before_operations(threads: set[int], visit: Callable[[FrameType], None]) -> Iterator[None]:
    """Have these threads call ``visit`` before each call and operator. ``visit`` may raise."""
    monitoring, events = sys.monitoring, sys.monitoring.events

    def before_instruction(code: CodeType, offset: int) -> None:
        if threading.get_ident() in threads and offset in _operations(code):
            visit(sys._getframe(1))  # noqa: SLF001

    tool = next(one for one in _TOOL_IDS if monitoring.get_tool(one) is None)
    monitoring.use_tool_id(tool, "gradientmail")
    monitoring.register_callback(tool, events.INSTRUCTION, before_instruction)
    try:
        monitoring.set_events(tool, events.INSTRUCTION)
        yield
    finally:
        monitoring.set_events(tool, events.NO_EVENTS)
        monitoring.free_tool_id(tool)


def lock_depth(frame: FrameType | None, base: CodeType) -> int:
    """Count the functions that handle a lock, from ``frame`` back to the call of ``base``."""
    return sum(_handles_lock(one.f_code) for one in _frames(frame, base))


def locks_by_hand(frame: FrameType | None, base: CodeType) -> bool:
    """Whether a function back to ``base`` acquires a lock itself. An error could leave it held."""
    return any(any(map(_BY_HAND.fullmatch, one.f_code.co_names)) for one in _frames(frame, base))


def cleans_up(frame: FrameType | None, base: CodeType) -> bool:
    """Whether a function back to ``base`` is in a ``finally`` block. An error would cut it off."""
    return any(one.f_lineno in _finally_lines(one.f_code) for one in _frames(frame, base))


def _frames(frame: FrameType | None, base: CodeType) -> Iterator[FrameType]:
    while frame is not None and frame.f_code is not base:
        yield frame
        frame = frame.f_back


@cache
def _finally_lines(code: CodeType) -> frozenset[int | None]:
    """Python compiles a ``finally`` block twice, and one of the copies runs inside a handler."""
    steps = {one.offset: one for one in dis.get_instructions(code)}
    handlers = {
        offset: entry.target
        for entry in getattr(dis.Bytecode(code), "exception_entries", ())
        for offset in range(entry.start, entry.end)
    }
    depths = defaultdict[dis.Positions | None, set[int]](set)
    for offset in _operations(code):
        way_out = [offset]
        while (target := handlers.get(way_out[-1], offset)) not in way_out:
            way_out.append(target)
        # An error enters each handler at PUSH_EXC_INFO, and leaves it at COPY.
        names = [steps[one].opname for one in way_out]
        depths[steps[offset].positions].add(names.count("COPY") - names.count("PUSH_EXC_INFO"))
    return frozenset(place.lineno for place, found in depths.items() if place and len(found) > 1)


@cache
def _handles_lock(code: CodeType) -> bool:
    return code.co_name in _UNINTERRUPTIBLE or any(map(_OF_LOCKS.fullmatch, code.co_names))


@cache
def _operations(code: CodeType) -> frozenset[int]:
    """The offsets of calls and operators, except ``release()`` and a block's ``__exit__``."""
    steps = [one for one in dis.get_instructions(code) if one.opname != "EXTENDED_ARG"]
    return frozenset(
        step.offset
        for at, step in enumerate(steps)
        if _OPERATIONS.fullmatch(step.opname)
        and [one.argrepr for one in steps[at - 3 : at]] != ["None"] * 3
        and not any(one.argval == "release" for one in steps[at - 2 : at])
    )
