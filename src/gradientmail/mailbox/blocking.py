"""Lets synchronous code use a mailbox, through an event loop on another thread."""

from random import Random

from gradientmail.errors import MailboxUnavailable
from gradientmail.events import StoreOverdue, StoreUnavailable
from gradientmail.events.reporting import EventLog
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.overdue import OverdueMailbox
from gradientmail.mailbox.retrying import RetryingMailbox
from gradientmail.runtime import open_sessions
from gradientmail.runtime.clock import MonotonicClock
from gradientmail.runtime.loop_thread import LoopThread

STOP_SECONDS = 0.8
"""Seconds that ``stop`` waits for cancelled calls to end."""


class Store:
    """A retrying mailbox, and the thread that drives it."""

    def __init__(self, mailbox: Mailbox, name: str, slow_prefixes: tuple[str, ...] = ()) -> None:
        """Start a thread called ``name``; ``stop`` ends it.

        A call that hangs is logged, unless its key starts with one of ``slow_prefixes``.
        """
        self.clock = MonotonicClock()
        watched = OverdueMailbox(
            mailbox, clock=self.clock, slow_prefixes=slow_prefixes, on_overdue=self._on_overdue
        )
        self.mailbox = RetryingMailbox(
            watched, clock=self.clock, random=Random(), on_unavailable=self._on_unavailable
        )
        self.mailbox.answered = open_sessions.is_in_use(mailbox)
        self.last_failure: MailboxUnavailable | None = None
        """The error that caused the most recent retry."""
        self._log = EventLog()
        self._thread = LoopThread(name)
        self.call = self._thread.call
        self.submit = self._thread.submit
        self.hash = self._thread.hash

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
