"""Lets this library's daemon threads end before the interpreter does.

If an operation of PyTorch returns while the interpreter finalizes, Python ends its thread inside
C++ code, and that aborts the process. So the exit waits a bounded time for the threads that were
told to stop, and their jobs check for that between tensors.
"""

import atexit
import threading
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import CancelledError
from weakref import WeakKeyDictionary

EXIT_SECONDS = 5.0
"""By default, the exit waits at most this many seconds for a stopped thread."""

_stopped: WeakKeyDictionary[threading.Thread, float] = WeakKeyDictionary()


def stop(*threads: threading.Thread, seconds: float = EXIT_SECONDS) -> None:
    """Set the flag of ``until_stopped`` for ``threads``, and have the exit wait for them."""
    _stopped.update(dict.fromkeys(threads, seconds))


def until_stopped[T](items: Iterable[T]) -> Iterator[T]:
    """Yield ``items``. Raises ``CancelledError`` once this thread has been told to stop."""
    thread = threading.current_thread()
    for item in items:
        if thread in _stopped:
            raise CancelledError
        yield item


@atexit.register  # at import, so that it runs after the hooks that end open sessions
def _join_stopped() -> None:
    began = time.monotonic()
    for thread, seconds in tuple(_stopped.items()):
        thread.join(max(began + seconds - time.monotonic(), 0.0))
