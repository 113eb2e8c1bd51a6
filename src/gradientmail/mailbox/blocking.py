"""Lets synchronous code use a mailbox, through an event loop on another thread."""

from collections.abc import Awaitable, Callable
from random import Random

from gradientmail.errors import MailboxRefused, MailboxUnavailable
from gradientmail.events import StoreOverdue, StoreUnavailable
from gradientmail.events.reporting import EventLog
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.overdue import OverdueMailbox
from gradientmail.mailbox.retrying import RetryingMailbox
from gradientmail.mailbox.wrapped import Call, WrappedMailbox
from gradientmail.utils import open_sessions
from gradientmail.utils.clock import Clock, MonotonicClock
from gradientmail.utils.loop_thread import LoopThread

STOP_SECONDS = 0.8
"""Seconds that ``stop`` waits for cancelled calls to end."""
REFUSED_SECONDS = 30.0
"""While a session is open, a refusal by a store that has worked is retried for this many seconds.
The session survives such a refusal, and an error here would end its training loop."""


class _RefusalsAsOutages(WrappedMailbox):
    """Turns ``MailboxRefused`` into a retryable error for a while, if the store has worked before.

    A store may refuse requests briefly while its credentials or policies are replaced.
    """

    def __init__(self, mailbox: Mailbox, clock: Clock, *, has_worked: bool) -> None:
        super().__init__(mailbox)
        self._clock = clock
        self._has_worked = has_worked
        self._refused_at: dict[str, float] = {}

    async def around[T](self, call: Call, act: Callable[[], Awaitable[T]]) -> T:
        try:
            answer = await act()
        except MailboxUnavailable:
            self._refused_at.pop(call.operation, None)
            raise
        except MailboxRefused as error:
            if not (self._has_worked and open_sessions.is_any_open()):
                raise
            now = self._clock.now()
            first_refused_at = self._refused_at.setdefault(call.operation, now)
            if now - first_refused_at >= REFUSED_SECONDS:
                raise
            raise MailboxUnavailable(str(error)) from error
        self._refused_at.pop(call.operation, None)
        self._has_worked = True
        return answer


class BlockingMailbox:
    """Lets synchronous code call a mailbox, on an event loop in a thread of its own.

    Calls are retried while the store is unavailable, and those that hang are logged.
    """

    def __init__(self, mailbox: Mailbox, name: str, slow_prefixes: tuple[str, ...] = ()) -> None:
        """Start a thread called ``name``; ``stop`` ends it.

        A call that hangs is logged, unless its key starts with one of ``slow_prefixes``.
        """
        self.clock = MonotonicClock()
        self._slow_prefixes = slow_prefixes
        self.use(mailbox)
        self.last_failure: MailboxUnavailable | None = None
        """The error that caused the most recent retry."""
        self._log = EventLog()
        self._thread = LoopThread(name)
        self.call = self._thread.call
        self.submit = self._thread.submit
        self.hash = self._thread.hash

    def use(self, mailbox: Mailbox, *, has_worked: bool = False) -> None:
        """Switch to ``mailbox``. Set ``has_worked`` if it has answered this process before."""
        if open_sessions.is_in_use(mailbox):
            has_worked = True
        watched = OverdueMailbox(
            _RefusalsAsOutages(mailbox, self.clock, has_worked=has_worked),
            clock=self.clock,
            slow_prefixes=self._slow_prefixes,
            on_overdue=self._on_overdue,
        )
        self.mailbox = RetryingMailbox(
            watched, clock=self.clock, random=Random(), on_unavailable=self._on_unavailable
        )
        self.mailbox.answered = has_worked

    def stop(self) -> None:
        """Cancel running calls and end the thread."""
        self._thread.stop(STOP_SECONDS)

    def _on_overdue(self, operation: str, seconds: float) -> None:
        self._log(StoreOverdue(operation=operation, seconds=seconds))

    def _on_unavailable(self, operation: str, error: MailboxUnavailable, delay: float) -> None:
        self.last_failure = error
        self._log(
            StoreUnavailable(
                operation=operation,
                error=str(error),
                retry_seconds=delay,
                answered=self.mailbox.answered,
            )
        )
