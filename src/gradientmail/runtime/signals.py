"""Tells the errors of a program's signal handlers from those of the code that they interrupt.

Python runs a handler between any two steps of the main thread. So code that ignores errors there
would also ignore a preemption or a time limit, and the program would go on.
"""

import inspect
import signal
from itertools import pairwise
from traceback import walk_tb
from types import FrameType


def is_from_signal(error: BaseException) -> bool:
    """Whether a signal handler has raised ``error``, which the caller has just caught."""
    frames = [frame for frame, _ in walk_tb(error.__traceback__)]
    if len(frames) < 2:
        return False
    installed = [getattr(signal.getsignal(one), "__code__", None) for one in signal.valid_signals()]
    return any(
        any(frame.f_code is code for code in installed) or _was_given(frame, caller)
        for caller, frame in pairwise(frames)
    )


def _was_given(frame: FrameType, caller: FrameType) -> bool:
    """Whether a call has its caller's frame as an argument, as that of any handler has."""
    names, rest, _, values = inspect.getargvalues(frame)
    more = values.get(rest or "")
    given = [*map(values.get, names), *(more if type(more) is tuple else ())]
    return any(one is caller for one in given)


class ignoring:  # noqa: N801 - used like ``contextlib.suppress``
    """Like ``contextlib.suppress``, but an error from a signal handler passes."""

    def __init__(self, *kinds: type[BaseException]) -> None:
        self._kinds = kinds

    def __enter__(self) -> None:
        """Begin to ignore."""

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        """Return whether ``error`` is ignored."""
        return isinstance(error, self._kinds) and not is_from_signal(error)
