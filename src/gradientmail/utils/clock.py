"""A node's injectable clock, an interface for work off the event loop, and flags to wait on.

The layers below ``session`` receive the first two as arguments. That lets a test run many nodes in
one thread under virtual time, with results that depend only on a seed.
"""

import asyncio
import time
from collections.abc import Callable, Coroutine
from functools import partial
from operator import attrgetter
from typing import Any, Protocol


class Clock(Protocol):
    """A monotonic clock of one node. Its zero means nothing; it is never compared across nodes."""

    def now(self) -> float:
        """Seconds since an arbitrary moment, never decreasing."""
        ...

    def wall(self) -> float | None:
        """Seconds since 1970, which nodes may disagree on; None if this clock has no date."""
        ...

    async def sleep(self, seconds: float) -> None:
        """Return after ``seconds`` on this clock."""
        ...

    def call_later(self, seconds: float, callback: Callable[[], None]) -> Callable[[], None]:
        """Call ``callback`` on the event loop in ``seconds``; return a function to cancel it."""
        ...


class MonotonicClock:
    """The ``Clock`` of real time, based on ``time.monotonic`` and asyncio's timers."""

    def now(self) -> float:
        """Seconds of ``time.monotonic``."""
        return time.monotonic()

    def wall(self) -> float | None:
        """Seconds of ``time.time``, as a record keeps them: a float, and None for zero."""
        return float(time.time()) or None

    async def sleep(self, seconds: float) -> None:
        """Sleep on the running event loop."""
        await asyncio.sleep(seconds)

    def call_later(self, seconds: float, callback: Callable[[], None]) -> Callable[[], None]:
        """Schedule ``callback`` on the running event loop."""
        return asyncio.get_running_loop().call_later(seconds, callback).cancel


class Offload(Protocol):
    """Runs a function away from the event loop and returns its result.

    A session uses daemon threads: a pool for tensors, and two for hashes. Under virtual time the
    function runs in place.
    """

    async def __call__[**P, T](
        self, work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Return ``work(*args, **kwargs)`` or raise what it raised."""
        ...


class Inline:
    """An ``Offload`` that uses no other thread: it runs the work directly on the event loop."""

    async def __call__[**P, T](
        self, work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Return ``work(*args, **kwargs)``."""
        return work(*args, **kwargs)


inline = Inline()


def at_once[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine without an event loop, and return its result. Raise if it suspends."""
    try:
        work.send(None)
    except StopIteration as stop:
        return stop.value
    work.close()
    raise RuntimeError(f"{work.__qualname__} waits for something")


class Flag:
    """Wakes all waiting tasks when it is set. Used on the background thread.

    It is like ``asyncio.Event``, but one task can wait for several flags without extra tasks.
    """

    __slots__ = ("_set", "waiters")

    def __init__(self) -> None:
        self._set = False
        self.waiters: dict[asyncio.Future[None], None] = {}  # in a fixed order, unlike a set

    def is_set(self) -> bool:
        """Whether ``set`` has been called since the last ``clear``."""
        return self._set

    def set(self) -> None:
        """Wake all waiting tasks. Later waits return at once, until ``clear``."""
        self._set = True
        for waiting in self.waiters:
            _wake(waiting)
        self.waiters.clear()

    def clear(self) -> None:
        """Make later waits block again."""
        self._set = False

    async def wait(self) -> None:
        """Return when the flag is set."""
        await wait_any(self)


class Signal:
    """A recurring notification for asyncio tasks: it wakes all that wait each time it is set.

    Unlike a ``Flag``, it does not stay set. It has nothing to do with Unix signals.
    """

    def __init__(self) -> None:
        self._flag = Flag()

    def set(self) -> None:
        """Set the flag in ``next``, which wakes its waiters, and replace it with a new flag."""
        flag = self._flag
        self._flag = Flag()
        flag.set()

    @property
    def next(self) -> Flag:
        """The flag that the next call of ``set`` will set.

        Get it before reading the state whose changes this signals, so that none is missed.
        """
        return self._flag


_is_set = attrgetter("_set")


def _wake(waiting: asyncio.Future[None]) -> None:
    if not waiting.done():
        waiting.set_result(None)


async def wait_any(*flags: Flag) -> None:
    """Return when one of ``flags`` is set."""
    if not any(map(_is_set, flags)):
        await _wait(asyncio.get_running_loop().create_future(), flags)


async def wait_or_sleep(clock: Clock, seconds: float, *flags: Flag) -> bool:
    """Wait up to ``seconds`` on ``clock`` for one of ``flags``; return whether any is set."""
    if not any(map(_is_set, flags)):
        waiting = asyncio.get_running_loop().create_future()
        cancel = clock.call_later(seconds, partial(_wake, waiting))
        try:
            await _wait(waiting, flags)
        finally:
            cancel()
    return any(map(_is_set, flags))


async def _wait(waiting: asyncio.Future[None], flags: tuple[Flag, ...]) -> None:
    for flag in flags:
        flag.waiters[waiting] = None
    try:
        await waiting
    finally:
        for flag in flags:
            flag.waiters.pop(waiting, None)
