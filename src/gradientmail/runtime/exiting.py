"""Ends abandoned tensor work, loaders and callbacks before the interpreter finalizes.

Daemon threads die with the process. But if an operation of PyTorch returns while the interpreter
finalizes, Python ends its thread inside C++ code, and that aborts the process.

The exception that ends such work may come at any point, even right after a lock was acquired. So it
is raised only after all exit hooks, which might wait for that lock.
"""

import atexit
import ctypes
import gc
import os
import sys
import threading
import time
from _thread import RLock
from collections.abc import Callable
from contextlib import suppress

EXIT_SECONDS = 2.0
"""At interpreter exit, the operations that are running get this many seconds to end."""

_working: set[threading.Thread] = set()
"""The threads that are inside ``until_exit``."""
_interrupted: set[threading.Thread] = set()


def until_exit[T](work: Callable[[], T]) -> T:
    """Call ``work`` on this daemon thread. If the program ends, ``work`` gets a ``SystemExit``."""
    thread = threading.current_thread()
    is_outermost = thread not in _working
    try:
        _working.add(thread)
        return work()
    finally:
        if is_outermost:
            if thread in _interrupted:
                _release_own_locks()
            _working.discard(thread)
        del work  # an error refers to this frame, and must not keep the arguments' buffers alive


def _release_own_locks() -> None:
    """Release the reentrant locks that this thread holds, such as those of logging and tqdm.

    A finalizer may still need them. Other locks do not know their owner.
    """
    gc.unfreeze()  # or the search would miss the locks that are older than a ``gc.freeze``
    shared = getattr(sys.modules.get("multiprocessing.synchronize"), "RLock", RLock)
    for lock in [one for one in gc.get_referrers(RLock, shared) if type(one) in (RLock, shared)]:
        with suppress(RuntimeError, AssertionError, AttributeError):  # it is not this thread's
            while True:
                lock.release()


def was_interrupted() -> bool:
    """Whether the program's end has interrupted this thread. It should start no more work."""
    return threading.current_thread() in _interrupted


def _interrupt() -> None:
    """Raise ``SystemExit`` in each working thread when it next runs Python code, and wait."""
    for thread in tuple(_working):
        _interrupted.add(thread)
        ident, error = ctypes.c_ulong(thread.ident or 0), ctypes.py_object(SystemExit)
        ctypes.pythonapi.PyThreadState_SetAsyncExc(ident, error)
    ends = time.monotonic() + EXIT_SECONDS
    while _working and time.monotonic() < ends:
        time.sleep(0.005)


class _AfterExitHooks:
    """An exit hook that acts when ``atexit`` drops it, which is after all hooks have run."""

    _is_exiting = False

    def __call__(self) -> None:
        self._is_exiting = True

    def __del__(self) -> None:
        if self._is_exiting:
            _interrupt()


atexit.register(_AfterExitHooks())

if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_working.clear)
