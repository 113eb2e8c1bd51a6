"""Detects from the call stack whether a signal handler is running, which no trainer reports."""

import inspect
import signal
import traceback
from typing import Any


def is_handling_signal() -> bool:
    """Whether an installed signal handler is among the callers, as in Lightning on Slurm."""
    installed = filter(callable, map(signal.getsignal, signal.valid_signals()))
    codes = [_code_of(handler) for handler in installed]
    return any(frame.f_code in codes for frame, _ in traceback.walk_stack(inspect.currentframe()))


def _code_of(handler: Any) -> object:
    """The code that a function, a ``partial`` or a callable object runs; None for a builtin."""
    function = getattr(handler, "func", handler)
    return getattr(function, "__code__", None) or getattr(type(function).__call__, "__code__", None)
