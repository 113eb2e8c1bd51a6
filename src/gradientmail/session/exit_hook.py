"""Calls a function when the program exits, with the exception that ends it."""

import atexit
import multiprocessing
import sys
from collections.abc import Callable
from multiprocessing.util import Finalize


class ExitHook:
    """Like ``atexit.register``, but it also runs in a child of ``multiprocessing``."""

    def __init__(self, call: Callable[[BaseException | None], None]) -> None:
        self._call = call
        atexit.register(self._run)
        is_child = multiprocessing.parent_process() is not None
        self._finalizer = Finalize(None, self._run, exitpriority=0) if is_child else None

    def cancel(self) -> None:
        """Do not call the function."""
        atexit.unregister(self._run)
        if self._finalizer is not None:
            self._finalizer.cancel()

    def _run(self) -> None:
        # A child runs this while its exception propagates; the main program, after printing it.
        self._call(sys.exception() or getattr(sys, "last_exc", None))
