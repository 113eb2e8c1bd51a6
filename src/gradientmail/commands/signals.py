"""Lets a command remove its unfinished work after SIGTERM or SIGHUP."""

import signal
import sys
import threading
from collections.abc import Generator
from contextlib import contextmanager


@contextmanager
def unwinding_on_signals() -> Generator[None]:
    """Turn the first SIGTERM or SIGHUP into ``SystemExit``, so that ``finally`` blocks run."""
    with _unwinding_on(signal.SIGTERM), _unwinding_on(signal.SIGHUP):
        yield


@contextmanager
def _unwinding_on(number: int) -> Generator[None]:
    def leave(*_: object) -> None:
        signal.signal(number, signal.SIG_DFL)
        sys.exit(128 + number)

    is_main = threading.current_thread() is threading.main_thread()
    if not is_main or signal.getsignal(number) != signal.SIG_DFL:
        yield
        return
    signal.signal(number, leave)
    try:
        yield
    finally:
        signal.signal(number, signal.SIG_DFL)
