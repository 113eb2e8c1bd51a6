"""Ends abandoned tensor work, loaders and callbacks before the interpreter finalizes.

Daemon threads die with the process. But if an operation of PyTorch returns while the interpreter
finalizes, Python ends its thread inside C++ code, and that aborts the process.

So after all exit hooks, such work gets a ``SystemExit``. Work that goes on in spite of it is put to
sleep. Both happen at a safe point, because a finalizer may need the locks that the work uses.
Freeing a tensor is such an operation too, so the exit also waits until these threads are idle.

A library's exit hook may free what the work is using, as that of h5py does. So work that no hook
can be waiting for gets its ``SystemExit`` before the hooks.
"""

import atexit
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from types import FrameType
from weakref import WeakSet

from gradientmail.runtime.idle_threads import are_idle
from gradientmail.runtime.safe_points import before_operations, cleans_up, lock_depth, locks_by_hand

EXIT_SECONDS = 2.0
"""At interpreter exit, the operations that are running get this many seconds to end."""
LOCK_SECONDS = 1.0
"""For this many seconds, work is stopped only outside all locks and ``finally`` blocks."""
PARK_SECONDS = 1.0
"""Work that has not ended by then gets this many seconds to reach a point where it can sleep."""

_working: set[int] = set()
"""The ids of the threads that are inside ``until_exit``."""
_interrupted: set[threading.Thread] = set()
_abandoned: WeakSet[threading.Thread] = WeakSet()


def until_exit[T](work: Callable[[], T]) -> T:
    """Call ``work`` on this daemon thread. If the program ends, ``work`` gets a ``SystemExit``."""
    thread = threading.get_ident()
    is_outermost = thread not in _working
    try:
        _working.add(thread)
        return work()
    finally:
        if is_outermost:
            _working.discard(thread)
        del work  # an error refers to this frame, and must not keep the arguments' buffers alive


def was_interrupted() -> bool:
    """Whether the program's end has interrupted this thread. It should start no more work."""
    return threading.current_thread() in _interrupted


def abandon(thread: threading.Thread) -> None:
    """Have the program's end interrupt ``thread`` before the exit hooks that exist by now."""
    _abandoned.add(thread)
    atexit.unregister(_end_abandoned)
    atexit.register(_end_abandoned)


def _end_abandoned() -> None:
    threads = {one.ident or 0 for one in threading.enumerate() if one in _abandoned}

    def is_meant(frame: FrameType) -> bool:  # a hook may wait for what the work has yet to release
        base = until_exit.__code__
        return threading.get_ident() in threads and not (
            locks_by_hand(frame, base) or cleans_up(frame, base)
        )

    _end_work(is_meant, partial(threads.isdisjoint, _working), EXIT_SECONDS)


def _is_quiet() -> bool:
    """Whether no work is running, and each watched thread waits or has ended."""
    return are_idle() and not _working


@contextmanager
def _repeating_lost_exits() -> Iterator[None]:
    """Interrupt a thread again if Python has ignored its ``SystemExit``, as in a finalizer."""
    earlier = sys.unraisablehook

    def on_ignored(ignored: "sys.UnraisableHookArgs") -> None:
        if ignored.exc_type is SystemExit and was_interrupted():
            _interrupted.discard(threading.current_thread())
        else:
            earlier(ignored)

    try:
        sys.unraisablehook = on_ignored
        yield
    finally:
        sys.unraisablehook = earlier


def _end_work(
    is_meant: Callable[[FrameType], bool], is_done: Callable[[], bool], most: float
) -> None:
    """Stop the working threads that are meant at their next safe points. Wait ``most`` seconds."""
    began, least_depth = time.monotonic(), dict[int, int]()

    def stop_if_safe(frame: FrameType) -> None:
        thread, seconds = threading.get_ident(), time.monotonic() - began
        if frame.f_code is until_exit.__code__ or seconds > most or not is_meant(frame):
            return
        if seconds <= LOCK_SECONDS and cleans_up(frame, until_exit.__code__):
            return
        depth = lock_depth(frame, until_exit.__code__)
        least_depth[thread] = min(depth, least_depth.get(thread, depth))
        # Work that holds some lock all the time is stopped where it holds no further one.
        if depth > (least_depth[thread] if seconds > LOCK_SECONDS else 0):
            return
        if not was_interrupted():
            _interrupted.add(threading.current_thread())
            raise SystemExit
        if seconds > EXIT_SECONDS:
            _working.discard(thread)
            threading.Event().wait()

    def must_wait() -> bool:
        return time.monotonic() - began < most and not is_done()

    while True:
        with suppress(KeyboardInterrupt, SystemExit):  # a second signal; the wait is bounded
            if not must_wait():  # a thread may wake while the monitoring is turned off
                return
            with _repeating_lost_exits(), before_operations(_working, stop_if_safe):
                while must_wait():
                    time.sleep(0.005)


class _AfterExitHooks:
    """An exit hook that acts when ``atexit`` drops it, which is after all hooks have run."""

    _is_exiting = False

    def __call__(self) -> None:
        self._is_exiting = True

    def __del__(self) -> None:
        if self._is_exiting:
            _end_work(lambda _: True, _is_quiet, EXIT_SECONDS + PARK_SECONDS)


atexit.register(_AfterExitHooks())

if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_working.clear)
