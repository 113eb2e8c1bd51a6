"""Threads that a test starts, and what it may look for after them."""

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from unittest.mock import patch

import gradientmail as gm
from gradientmail.core.exchange.lease_book import LeaseBook


def started[T](work: Callable[[], T]) -> Future[T]:
    """Run ``work`` in a daemon thread; its outcome."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def until(true: Callable[[], object]) -> None:
    """Wait for it, a minute and a half at most."""
    ends = time.monotonic() + 90
    while not true():
        assert time.monotonic() < ends, "it does not come true"
        time.sleep(0.005)


def only_leases_expire_of(*dead):
    """Within this block all other learners stay live, however late their beats are."""

    def allow(book, learner, beat, seconds, real=LeaseBook.allow):
        real(book, learner, beat, seconds if learner in dead else 300)

    return patch.object(LeaseBook, "allow", allow)


def keys(box: gm.Mailbox, prefix: str = "") -> list[str]:
    """What is in the store."""
    return list(asyncio.run(box.list(prefix)))


_earlier: set[threading.Thread] = set()
"""What ran before the test, such as an idle thread of an earlier test's bucket."""


def threads() -> list[threading.Thread]:
    """The library's threads that the test has started, and that still run."""
    new = set(threading.enumerate()) - _earlier
    return [thread for thread in new if thread.name.startswith("gradientmail-")]


@contextmanager
def no_threads_left() -> Iterator[None]:
    """Fail if a pattern's thread outlives the body, but for a moment."""
    _earlier.update(threading.enumerate())
    yield
    until(lambda: not threads())
