"""The objects that the parts of one node share once it has joined."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from gradientmail.backend.base import Backend
from gradientmail.clock import Clock, Flag, Offload
from gradientmail.events import Event
from gradientmail.exchange.exchange import Exchange
from gradientmail.exchange.records import RoundRecord
from gradientmail.exchange.sealing import Payload, Sealed
from gradientmail.run import Run
from gradientmail.syncer.facts import Observe
from gradientmail.syncer.failures import Failures
from gradientmail.syncer.measurements import Measurements
from gradientmail.syncer.scratch.folder import Scratch
from gradientmail.syncer.settings import Settings
from gradientmail.syncer.versions import Versions
from gradientmail.syncer.watch.watch import Watch


@dataclass(frozen=True, slots=True, kw_only=True)
class Context:
    """A node's run, its access to the mailbox, its clock and its worker threads."""

    settings: Settings
    run: Run
    exchange: Exchange
    watch: Watch
    measurements: Measurements
    versions: Versions
    backend: Backend
    """The backend of the model, and of all arrays that go into it or come from it."""
    arithmetic: Backend
    """Computes in the background; for the closer, it is the one passed to ``Session``."""
    clock: Clock
    offload: Offload
    """Runs work on tensors away from the event loop."""
    announce: Callable[[Event], None]
    observe: Observe
    failures: Failures
    scratch: Scratch | None
    """The folder for the node's state; None if this node keeps everything in memory."""
    overflow: Scratch | None
    """Takes the deltas of a large round. A node without ``scratch`` may have it too."""

    @property
    def learner(self) -> str:
        """This node's learner id."""
        return self.settings.learner

    def take_for_round(self, nbytes: int) -> memoryview:
        """A buffer for the closer's work on one round, in the scratch folder if there is one."""
        return (self.scratch or self.exchange).take(nbytes)

    async def record(self, round_number: int) -> RoundRecord | None:
        """A round's record, from memory if it is recent; None if it is unreadable."""
        recent = self.watch.progress.history.get(round_number)
        return recent or await self.exchange.readable_round(round_number)

    async def store(self, sealed: Sealed) -> Payload:
        """Upload a payload, and time the link."""
        return await self.measurements.uplink.timed(
            self.exchange.store(sealed), sealed.buffer.nbytes
        )

    async def attempt(
        self, task: str, work: Callable[[], Awaitable[object]], round_number: int
    ) -> bool:
        """Run ``work`` for ``round_number`` once, and return whether it succeeded.

        After a failure, report it and ``back_off``.
        """
        try:
            await work()
        except Exception as error:
            self.failures.failed(task, error, round_number)
        else:
            self.failures.worked(task)
            return True
        await self.back_off(task, round_number)
        return False

    async def back_off(self, task: str, round_number: int, *flags: Flag) -> None:
        """Pause after a failure in a round, since another attempt moves whole payloads again.

        The pause grows with each failure in a row. The round's commit or one of ``flags`` ends it.
        """
        pause = self.failures.pause(task, self.settings.poll_interval)
        await self.watch.wait_past(round_number, pause, *flags)
