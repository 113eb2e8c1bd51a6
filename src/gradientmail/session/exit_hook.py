"""Calls a function when the program exits, with the exception that ends it."""

import atexit
import ctypes
import logging
import multiprocessing
import os
import signal
import sys
import threading
import traceback
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.util import Finalize

from gradientmail.errors import TrainingIncomplete
from gradientmail.features.departures.causes import SIGNAL_STATUS

LAST_PRIORITY = -1000
"""Below that of every finalizer of ``multiprocessing`` itself."""


class ExitHook:
    """Like ``atexit.register``, but it also runs in a child of ``multiprocessing``.

    If the function raises, the process ends with the status that the exception would have given
    in the program. Python itself would ignore the exception, and exit with 0.
    """

    def __init__(
        self, call: Callable[[BaseException | None], None], *, is_last: bool = False
    ) -> None:
        """With ``is_last``, a child of ``multiprocessing`` first flushes its queues."""
        self._call = call
        self._is_last = is_last
        self._process_id = os.getpid()
        self._old_error = getattr(sys, "last_exc", None)
        is_child = multiprocessing.parent_process() is not None
        if not (is_child and is_last):
            atexit.register(self._run)
        priority = LAST_PRIORITY if is_last else 0
        self._finalizer = Finalize(None, self._run, exitpriority=priority) if is_child else None

    def cancel(self) -> None:
        """Do not call the function."""
        atexit.unregister(self._run)
        if self._finalizer is not None:
            self._finalizer.cancel()

    def _run(self) -> None:
        if os.getpid() != self._process_id:
            return
        self.cancel()
        try:
            self._call(self._fatal_error())
        except SystemExit as request:
            self._fail(request.code if isinstance(request.code, int) else 1)
        except KeyboardInterrupt:
            self._fail(SIGNAL_STATUS + signal.SIGINT, "KeyboardInterrupt\n")
        except TrainingIncomplete as error:
            self._fail(1, "".join(traceback.format_exception_only(error)))
        except Exception:
            self._fail(1, traceback.format_exc())

    def _fail(self, status: int, message: str = "") -> None:
        _write(message)
        if self._is_last or multiprocessing.parent_process() is None:
            _set_exit_status(status)
        else:
            Finalize(None, _set_exit_status, (status,), exitpriority=LAST_PRIORITY + 1)

    def _fatal_error(self) -> BaseException | None:
        """Return the exception that ends the program. One that a prompt has shown ends nothing."""
        shown = getattr(sys, "last_exc", None)
        is_old = shown is self._old_error or hasattr(sys, "ps1")
        # A child runs this while its exception propagates; the main program, after printing it.
        return sys.exception() or (None if is_old else shown)


def _write(message: str) -> None:
    for stream, text in ((sys.stdout, ""), (sys.stderr, message)):
        with suppress(Exception):  # it may be closed, or on a full disk
            stream.write(text)
            stream.flush()


def _set_exit_status(status: int) -> None:
    """End the process with ``status``, after its threads, its other hooks and its files.

    A child of ``multiprocessing`` must call it from its last finalizer.
    """
    is_child = multiprocessing.parent_process() is not None
    is_shutting_down = not threading.main_thread().is_alive()
    if is_child and not is_shutting_down:  # before Python 3.12.4, it has no status yet
        raise SystemExit(status)
    # A forked child ends by ``os._exit`` right after this, so nothing is lost.
    if is_shutting_down and (not is_child or multiprocessing.get_start_method() == "spawn"):
        with suppress(AttributeError, OSError):
            library = ctypes.CDLL(None)  # C's exit handlers run after the interpreter has ended
            register = library["__cxa_atexit"]
            if register(library["_exit"], ctypes.c_void_p(status), None) == 0:
                register(library["fflush"], None, None)  # the later one runs first
                return
    logging.shutdown()
    _write("")
    os._exit(status)
