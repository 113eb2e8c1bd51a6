"""Tells whether the threads that may free tensors are idle, so that the program can end.

A thread that has ended for Python still frees its thread-local state, such as the functions that
MLX has compiled. So it counts as busy until the system has removed it.
"""

import os
import sys
import threading
import time
from dataclasses import dataclass
from types import FrameType

TASKS = "/proc/self/task"
LINGER_SECONDS = 0.1
"""On a system without ``TASKS``, a thread counts as busy for this many seconds after its end."""

_WAITS = (("threading", "wait"), ("selectors", "select"), ("selectors", "_select"))


@dataclass(slots=True)
class _Watched:
    thread: threading.Thread
    task: str | None
    """The thread's entry in ``TASKS``, if it has one."""
    ended_at: float | None = None

    def is_gone(self) -> bool:
        if self.thread in threading.enumerate():
            return False
        if self.task is not None:
            return not os.access(self.task, os.F_OK)
        self.ended_at = self.ended_at or time.monotonic()
        return time.monotonic() - self.ended_at > LINGER_SECONDS


_watched: dict[threading.Thread, _Watched] = {}


def wait_at_exit() -> None:
    """Have the program's end wait until this thread is idle or gone."""
    if (thread := threading.current_thread()) not in _watched:
        task = f"{TASKS}/{thread.native_id}"
        _watched[thread] = _Watched(thread, task if os.access(task, os.F_OK) else None)
        _forget_the_gone()


def are_idle() -> bool:
    """Whether each thread that has called ``wait_at_exit`` is waiting for something, or is gone."""
    _forget_the_gone()
    frames = sys._current_frames() if _watched else {}  # noqa: SLF001
    return all(_is_waiting(frames.get(thread.ident or 0)) for thread in _watched.copy())


def _forget_the_gone() -> None:
    for thread, watched in _watched.copy().items():
        if watched.is_gone():
            _watched.pop(thread, None)


def _is_waiting(frame: FrameType | None) -> bool:
    return frame is not None and (frame.f_globals.get("__name__"), frame.f_code.co_name) in _WAITS


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_watched.clear)
