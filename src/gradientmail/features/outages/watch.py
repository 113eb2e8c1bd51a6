"""Notices when an outage of the mailbox begins and ends, and reports how much is not uploaded."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from gradientmail.core.exchange import layout
from gradientmail.core.learner.shared_state import SharedState
from gradientmail.errors import MailboxRefused, MailboxUnavailable
from gradientmail.events import Callback, Outage, OutageEnded, StoreOverdue
from gradientmail.mailbox.base import Mailbox, Throttled, Unreadable
from gradientmail.mailbox.overdue import OverdueMailbox
from gradientmail.mailbox.wrapped import Call, WrappedMailbox
from gradientmail.utils.clock import Clock

TICK_SECONDS = 2.0
SILENT_TICKS = 5
"""A store is down once a small call has waited for this many ticks, and no call was answered."""
FIRST_PAUSE_SECONDS = 10.0
LONGEST_PAUSE_SECONDS = 600.0
"""The pauses between the reports of an outage triple from the first up to the longest."""
ANY_CALL = ""


@dataclass(slots=True)
class OutageState:
    """What the training thread knows of outages. The background thread writes it."""

    is_on: bool = False
    """Whether the store fails now."""
    step: int = 0
    """The node's step when the store has last failed."""


class OutageWatch(WrappedMailbox):
    """A wrapper below the retries that emits ``Outage``, ``OutageEnded`` and ``StoreOverdue``.

    An outage begins when the store is unavailable, refuses a write, or falls silent. It counts the
    ticks of a timer, so a suspended process does not blame the store. Used on the background
    thread.
    """

    def __init__(
        self,
        mailbox: Mailbox,
        state: OutageState,
        shared_state: SharedState,
        clock: Clock,
        emit: Callback,
    ) -> None:
        def report_overdue(call: str, seconds: float) -> None:
            emit(StoreOverdue(operation=call, seconds=seconds))

        slow = (layout.BLOBS,)
        super().__init__(
            OverdueMailbox(mailbox, clock=clock, slow_prefixes=slow, on_overdue=report_overdue)
        )
        self._state = state
        self.total: int | None = None
        """The job's length in samples, if it has one."""
        self._shared_state = shared_state
        self._clock = clock
        self._emit = emit
        self.is_training = False
        """Nothing is reported until the node has joined."""
        self._began_at: float | None = None
        self._report_at = 0.0
        self._failing = ANY_CALL
        """The folder in which writes fail. A full disk still answers reads and small writes."""
        self._waiting = 0
        """The small calls that are under way. A payload's transfer may take any time."""
        self._silent_ticks = 0
        self._is_ticking = False

    async def around[T](self, call: Call, act: Callable[[], Awaitable[T]]) -> T:
        """Make the call, and note whether the store has served it."""
        folder = call.key.partition("/")[0] + "/"
        written = folder if call.operation == "put_if_absent" else ANY_CALL
        is_small = folder != layout.BLOBS
        if is_small and not self._is_ticking:
            self._is_ticking = True
            self._clock.call_later(TICK_SECONDS, self._tick)
        try:
            self._waiting += is_small
            answer = await act()
        except (MailboxUnavailable, MailboxRefused, OSError) as error:
            self._silent_ticks = 0
            is_unavailable = isinstance(error, MailboxUnavailable)
            if (written or is_unavailable) and not isinstance(error, Throttled | Unreadable):
                self._note_failure(str(error), written)
            raise
        finally:
            self._waiting -= is_small
        self._silent_ticks = 0
        if self._failing in (ANY_CALL, written) or written == layout.BLOBS:
            self._note_success()
        return answer

    def _tick(self) -> None:
        self._is_ticking = self._waiting > 0
        self._silent_ticks = self._silent_ticks + 1 if self._is_ticking else 0
        if self._is_ticking:
            self._clock.call_later(TICK_SECONDS, self._tick)
        if self._silent_ticks >= SILENT_TICKS:
            self._note_failure("it does not answer", ANY_CALL)

    def _note_failure(self, error: str, written: str) -> None:
        if not self.is_training:
            return
        now = self._clock.now()
        self._state.step = self._shared_state.counts.step
        if self._failing != layout.BLOBS:
            self._failing = written or self._failing
        if self._began_at is None:
            self._began_at = now
            self._report_at = now
            self._state.is_on = True
        if now >= self._report_at:
            seconds = now - self._began_at
            pause = min(max(2 * seconds, FIRST_PAUSE_SECONDS), LONGEST_PAUSE_SECONDS)
            self._report_at = now + pause
            steps, samples = self._shared_state.counts.mean_unmerged()
            share = None if self.total is None else samples / self.total
            self._emit(Outage(error=error, seconds=seconds, steps=steps, share=share))

    def _note_success(self) -> None:
        if self._began_at is not None:
            self._emit(OutageEnded(seconds=self._clock.now() - self._began_at))
        self._state.is_on = False
        self._began_at = None
        self._failing = ANY_CALL
