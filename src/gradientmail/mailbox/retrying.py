"""Retries calls while a store is unavailable."""

import math
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar
from random import Random
from typing import override

from gradientmail.clock import Clock, Signal, wait_or_sleep
from gradientmail.errors import MailboxUnavailable
from gradientmail.mailbox.base import Mailbox, Unreadable
from gradientmail.mailbox.download import current_download
from gradientmail.mailbox.wrapped import Call, WrappedMailbox
from gradientmail.runtime.daemon_calls import uncancelled

FIRST_DELAY_SECONDS = 0.5
LAST_DELAY_SECONDS = 30.0
OUTAGE_SECONDS = 5.0
"""A call that succeeds after failing for this long marks the end of an outage."""
OPTIONAL_TRIES = 3
"""Within ``optional_reads``, an unreadable object is tried this many times."""
UNREADABLE_TRIES = 8
"""If retries are limited, an unreadable object is tried this many times, even if others succeed."""

type OnUnavailable = Callable[[str, MailboxUnavailable, float], None]
"""Called after each failed try, with the operation, the error and the seconds until the next."""

_is_optional: ContextVar[bool] = ContextVar("is_optional", default=False)


@contextmanager
def optional_reads() -> Generator[None]:
    """Let ``Unreadable`` propagate after a few tries: the caller can do without the object."""
    token = _is_optional.set(True)
    try:
        yield
    finally:
        _is_optional.reset(token)


class RetryingMailbox(WrappedMailbox):
    """Retries a call for as long as it raises ``MailboxUnavailable``.

    The delay starts at 0.5 s for each call and doubles up to 30 s. The actual wait is drawn from
    the upper half of the delay, so that nodes that failed together do not retry together. Other
    errors and cancellation propagate at once. If the store raises a ``CancelledError`` of its own,
    that becomes a ``RuntimeError``, so that no task ends silently.

    A failed try may have taken effect. So ``put_if_absent`` may return False for an object that an
    earlier try of the same call created. A caller that needs to know reads the object back.
    """

    def __init__(
        self,
        mailbox: Mailbox,
        *,
        clock: Clock,
        random: Random,
        on_unavailable: OnUnavailable | None = None,
        retries: int | None = None,
        while_others_succeed: bool = False,
    ) -> None:
        """Wrap ``mailbox``. Waits use ``clock``, and their jitter comes from ``random``.

        If ``retries`` is set, it limits how often a call is retried and how often its delay
        doubles. With ``while_others_succeed``, any progress resets a call's count of retries,
        because the store is then busy, not down. Progress means that another call has succeeded,
        or that a part of this call's download has arrived.
        """
        super().__init__(mailbox)
        self._clock = clock
        self._random = random
        self._on_unavailable = on_unavailable
        self._retries = retries
        self._while_others_succeed = while_others_succeed
        self._successes = 0
        self.answered = False
        """Whether the store has answered any call yet, even with a refusal."""

    def _progress(self) -> int:
        """A count that changes when a call succeeds, or a part of this download arrives."""
        return self._successes + len(current_download().parts) if self._while_others_succeed else 0

    def _unreadable_tries(self) -> float:
        if _is_optional.get():
            return OPTIONAL_TRIES
        return math.inf if self._retries is None else UNREADABLE_TRIES

    async def around[T](self, call: Call, act: Callable[[], Awaitable[T]]) -> T:
        """Retry ``act`` until the store answers."""
        delay, retried, doubled, successes = FIRST_DELAY_SECONDS, 0, 0, self._progress()
        failed_at: float | None = None
        unread = 0
        while True:
            try:
                answer = await uncancelled(act())
            except MailboxUnavailable as error:
                if successes != self._progress():
                    retried, successes = 0, self._progress()
                unread += isinstance(error, Unreadable) and not current_download().parts
                if retried == self._retries or unread >= self._unreadable_tries():
                    raise
                retried += 1
                pause = delay * self._random.uniform(0.5, 1.0)
                if self._on_unavailable is not None:
                    self._on_unavailable(call.operation, error, pause)
            except Exception:
                self.answered = True
                raise
            else:
                self.answered = True
                self._successes += 1
                if failed_at is not None:
                    self._note_recovery(call.operation, self._clock.now() - failed_at)
                return answer
            failed_at = self._clock.now() if failed_at is None else failed_at
            await self._pause(pause)
            if doubled != self._retries:
                delay, doubled = min(2 * delay, LAST_DELAY_SECONDS), doubled + 1

    async def _pause(self, seconds: float) -> None:
        """Wait before the next try."""
        await self._clock.sleep(seconds)

    def _note_recovery(self, operation: str, seconds: float) -> None:
        """A call has succeeded, ``seconds`` after its first failure."""


class ResumingMailbox(RetryingMailbox):
    """A ``RetryingMailbox`` for one event loop, whose calls resume together after an outage.

    Otherwise a node's poll could sleep on for half a minute while its uploads work again.
    """

    def __init__(
        self,
        mailbox: Mailbox,
        *,
        clock: Clock,
        random: Random,
        on_unavailable: OnUnavailable,
        on_available: Callable[[str, float], None],
    ) -> None:
        """``on_available`` gets the operation that ends an outage, and how long it had failed."""
        super().__init__(mailbox, clock=clock, random=random, on_unavailable=on_unavailable)
        self._on_available = on_available
        self._resumed, self._resumed_at = Signal(), -math.inf

    @override
    async def _pause(self, seconds: float) -> None:
        await wait_or_sleep(self._clock, seconds, self._resumed.next)

    @override
    def _note_recovery(self, operation: str, seconds: float) -> None:
        """End all pauses, but so rarely that a throttled store gets few extra requests."""
        now = self._clock.now()
        if seconds >= OUTAGE_SECONDS and now - self._resumed_at >= LAST_DELAY_SECONDS:
            self._resumed_at = now
            self._resumed.set()
            self._on_available(operation, seconds)
