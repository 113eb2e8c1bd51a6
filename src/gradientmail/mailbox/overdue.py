"""Notices calls that hang. A mount whose server is away raises no error, but never answers."""

import threading
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from gradientmail.events.reporting import is_due
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.wrapped import Call, Operation, WrappedMailbox
from gradientmail.utils.clock import Clock

TICK_SECONDS = 15.0
"""Waiting calls are checked at intervals of this many seconds."""
FIRST_TICKS = 4
"""A call is first reported after this many whole intervals, and again when its wait has doubled."""


@contextmanager
def reported_if_overdue(on_overdue: Callable[[float], object]) -> Generator[None]:
    """While the body blocks, call ``on_overdue`` with its wait in seconds, on another thread."""
    ended = threading.Event()

    def tick() -> None:
        ticks = 0
        while not ended.wait(TICK_SECONDS):
            ticks += 1
            if is_due(ticks, FIRST_TICKS):
                on_overdue(ticks * TICK_SECONDS)

    thread = threading.Thread(target=tick, name="gradientmail-opening", daemon=True)
    try:
        with suppress(RuntimeError):  # the interpreter exits, and starts no more threads
            thread.start()
        yield
    finally:
        ended.set()
        if thread.is_alive():
            thread.join(1.0)


@dataclass(slots=True, eq=False)
class _PendingCall:
    """A mailbox call that has not returned yet, and how long it has waited."""

    operation: Operation
    ticks: int = -1
    """Whole intervals since the call began. The first tick ends only a part of an interval."""


class OverdueMailbox(WrappedMailbox):
    """A wrapper that reports a hanging call at growing intervals. Used on the background thread.

    It counts the ticks of a timer instead of reading the clock. So a process that was suspended
    does not blame the store for that time.
    """

    def __init__(
        self,
        mailbox: Mailbox,
        *,
        clock: Clock,
        slow_prefixes: tuple[str, ...],
        on_overdue: Callable[[Operation, float], None],
    ) -> None:
        """``on_overdue`` gets the call's operation, and the seconds for which it has waited.

        Calls on keys that start with one of ``slow_prefixes`` may take any time.
        """
        super().__init__(mailbox)
        self._clock = clock
        self._slow_prefixes = slow_prefixes
        self._on_overdue = on_overdue
        self._waiting: dict[_PendingCall, None] = {}  # oldest first
        self._is_ticking = False

    async def around[T](self, call: Call, act: Callable[[], Awaitable[T]]) -> T:
        """Make the call, and track it until it ends."""
        if call.key.startswith(self._slow_prefixes):
            return await act()
        waiting = _PendingCall(call.operation)
        self._waiting[waiting] = None
        if not self._is_ticking:
            self._is_ticking = True
            self._clock.call_later(TICK_SECONDS, self._tick)
        try:
            return await act()
        finally:
            del self._waiting[waiting]

    def _tick(self) -> None:
        self._is_ticking = bool(self._waiting)
        if not self._is_ticking:
            return
        self._clock.call_later(TICK_SECONDS, self._tick)
        for waiting in self._waiting:
            waiting.ticks += 1
        oldest = next(iter(self._waiting))
        if is_due(oldest.ticks, FIRST_TICKS):
            self._on_overdue(oldest.operation, oldest.ticks * TICK_SECONDS)
