"""Retries calls while a store is unavailable."""

import math
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar
from random import Random

from gradientmail.errors import MailboxUnavailable
from gradientmail.mailbox.base import Mailbox, Unreadable
from gradientmail.mailbox.download import current_download
from gradientmail.mailbox.wrapped import Call, WrappedMailbox
from gradientmail.utils.clock import Clock, Signal, wait_or_sleep
from gradientmail.utils.daemon_calls import uncancelled

FIRST_DELAY_SECONDS = 0.5
LAST_DELAY_SECONDS = 30.0
OUTAGE_SECONDS = 5.0
"""A call that succeeds after failing for this long marks the end of an outage."""
OPTIONAL_TRIES = 3
"""Within ``optional_reads``, an unreadable object is tried this many times."""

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
        on_available: Callable[[str, float], None] | None = None,
        retries: int | None = None,
    ) -> None:
        """Wrap ``mailbox``. Waits use ``clock``, and their jitter comes from ``random``.

        ``on_available`` gets the operation that ends an outage, and how long it had failed. All
        waiting calls then resume together, so they must run on one event loop.

        ``retries`` limits how often a call's delay doubles, and how often it is retried without
        progress. Progress means that another call has succeeded, or that a part of this call's
        download has arrived: the store is then busy, not down. Even so, an object that stays
        ``Unreadable`` gets only twice as many retries.
        """
        super().__init__(mailbox)
        self._clock = clock
        self._random = random
        self._on_unavailable = on_unavailable
        self._on_available = on_available
        self._retries = math.inf if retries is None else retries
        self._successes = 0
        self._resumed = Signal()
        self._resumed_at = -math.inf
        self.answered = False
        """Whether the store has answered any call yet, even with a refusal."""

    async def around[T](self, call: Call, act: Callable[[], Awaitable[T]]) -> T:
        """Retry ``act`` until the store answers."""
        longest = min(FIRST_DELAY_SECONDS * 2**self._retries, LAST_DELAY_SECONDS)
        delay = FIRST_DELAY_SECONDS
        failed_at = math.inf
        last_progress = self._successes
        stalled_tries = 0
        unreadable_tries = 0
        while True:
            try:
                answer = await uncancelled(act())
            except MailboxUnavailable as error:
                arrived_parts = len(current_download().parts)
                progress = self._successes + arrived_parts
                if progress != last_progress:
                    last_progress = progress
                    stalled_tries = 0
                stalled_tries += 1
                if isinstance(error, Unreadable) and not arrived_parts:
                    unreadable_tries += 1
                if self._gives_up(stalled_tries, unreadable_tries):
                    raise
                pause = delay * self._random.uniform(0.5, 1.0)
                if self._on_unavailable is not None:
                    self._on_unavailable(call.operation, error, pause)
            except Exception:
                self.answered = True
                raise
            else:
                self._note_success(call.operation, failed_at)
                return answer
            delay = min(2 * delay, longest)
            failed_at = min(failed_at, self._clock.now())
            if self._on_available is None:
                await self._clock.sleep(pause)
            else:
                await wait_or_sleep(self._clock, pause, self._resumed.next)

    def _gives_up(self, stalled_tries: int, unreadable_tries: int) -> bool:
        if _is_optional.get() and unreadable_tries >= OPTIONAL_TRIES:
            return True
        return stalled_tries > self._retries or unreadable_tries > 2 * self._retries

    def _note_success(self, operation: str, failed_at: float) -> None:
        """After an outage, end all pauses; but so rarely that a throttled store hardly notices."""
        self.answered = True
        self._successes += 1
        if self._on_available is None or failed_at == math.inf:
            return
        now = self._clock.now()
        if now - failed_at >= OUTAGE_SECONDS and now - self._resumed_at >= LAST_DELAY_SECONDS:
            self._resumed_at = now
            self._resumed.set()
            self._on_available(operation, now - failed_at)
