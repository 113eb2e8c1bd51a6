"""Keeps the locks of log handlers from blocking a node, if their owner has been interrupted.

A signal may arrive while the training loop writes a log line. If the signal's handler closes the
session, it holds the log's lock while it waits for the loop thread. So that thread must not wait
for the lock.
"""

import asyncio
import logging
import os
from _thread import RLock
from collections import deque
from contextlib import suppress

from gradientmail.runtime.daemon_calls import is_main_thread

LOCK_SECONDS = 1.0
"""An event loop waits this many seconds for a log handler before it puts its lines off."""
MOST_LINES = 10_000
"""At most this many lines are put off; older ones are dropped."""

_put_off: deque[tuple[int, str, object]] = deque(maxlen=MOST_LINES)


def log_when_free(logger: logging.Logger, level: int, text: str, argument: object) -> None:
    """Log a line. If that would block an event loop, leave the line to a later call."""
    if not (_put_off or logger.isEnabledFor(level)):
        return
    if _is_on_loop() and not _is_free(logger, 0 if _put_off else LOCK_SECONDS):
        if logger.isEnabledFor(level):
            _put_off.append((level, text, argument))
        return
    with suppress(IndexError):
        while True:
            logger.log(*_put_off.popleft())
    logger.log(level, text, argument)


def _is_free(logger: logging.Logger, seconds: float) -> bool:
    handlers_of = (logger, logging.root) if logger.propagate else (logger,)
    for lock in (lock for one in handlers_of for lock in _locks_of(one)):
        if not lock.acquire(timeout=seconds):
            return False
        lock.release()
    return True


def _locks_of(logger: logging.Logger) -> list[RLock]:
    """The standard locks of a logger's handlers. A handler may also have none, or another kind."""
    locks = (getattr(handler, "lock", None) for handler in logger.handlers)
    return [lock for lock in locks if isinstance(lock, RLock)]


def _is_on_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return not is_main_thread()  # a notebook runs its cells in a loop


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_put_off.clear)
