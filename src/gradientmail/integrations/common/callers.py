"""The library's only looks at the call stack: two facts that trainers give to no callback."""

import inspect
import signal
import traceback
from typing import Any


def calling_trainer(kind: type) -> tuple[Any, str | None]:
    """The nearest trainer of transformers, and the checkpoint that it resumes from."""
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        names = frame.f_locals
        if isinstance(names.get("self"), kind) and "resume_from_checkpoint" in names:
            return names["self"], names["resume_from_checkpoint"]
    raise RuntimeError(
        "GradientMailCallback needs the training loop of transformers' Trainer; in another loop, "
        "use gradientmail.Session"
    )


def is_handling_signal() -> bool:
    """Whether an installed signal handler is among the callers, as in Lightning on Slurm."""
    installed = filter(callable, map(signal.getsignal, signal.valid_signals()))
    codes = [_code_of(handler) for handler in installed]
    return any(frame.f_code in codes for frame, _ in traceback.walk_stack(inspect.currentframe()))


def _code_of(handler: Any) -> object:
    """The code that a function, a ``partial`` or a callable object runs; None for a builtin."""
    function = getattr(handler, "func", handler)
    return getattr(function, "__code__", None) or getattr(type(function).__call__, "__code__", None)
