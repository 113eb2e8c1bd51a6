"""``Context``: the objects that all background tasks of a node share once it has joined a run."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from gradientmail.arithmetic.device import Device
from gradientmail.backend.base import Backend
from gradientmail.core.exchange.exchange import Exchange
from gradientmail.core.exchange.payload_cache import PayloadCache
from gradientmail.core.exchange.records import RoundRecord
from gradientmail.core.exchange.sealing import Payload, Sealed
from gradientmail.core.run import Fragment, Run
from gradientmail.core.syncer.facts import Observe
from gradientmail.core.syncer.failures import Failures
from gradientmail.core.syncer.measurements import Measurements
from gradientmail.core.syncer.memory import Memory, deltas_in_memory
from gradientmail.core.syncer.own_deltas import OwnDeltas
from gradientmail.core.syncer.polling.run_poller import RunPoller
from gradientmail.core.syncer.settings import Settings
from gradientmail.core.syncer.versions import Versions
from gradientmail.events import Event
from gradientmail.utils.clock import Clock, Flag, Offload, Signal


@dataclass(frozen=True, slots=True, kw_only=True)
class Context:
    """The services that every background task of a node needs, passed as one argument.

    It holds the run's definition (``run``), this node's options (``settings``), access to the
    mailbox (``exchange``, ``payloads``), the polled view of the run (``poller``), the clock and the
    worker threads (``offload``). It is created once, when the node joins.
    """

    settings: Settings
    run: Run
    exchange: Exchange
    payloads: PayloadCache
    poller: RunPoller
    measurements: Measurements
    versions: Versions
    backend: Backend
    """The backend of the model, and of all arrays that go into it or come from it."""
    device: Device
    """Computes the rounds."""
    clock: Clock
    offload: Offload
    """Runs tensor computations on a worker thread, off the event loop."""
    emit: Callable[[Event], None]
    observe: Observe
    failures: Failures
    memory: Memory
    """Holds the node's versions and outer state, and gives the aggregator its buffers."""
    overflow: Memory
    """Holds the deltas of a large round. It may use files even if ``memory`` does not."""
    own_deltas: OwnDeltas = field(default_factory=OwnDeltas)
    woken: Signal = field(default_factory=Signal)
    """To be set whenever the learner has changed the shared state."""

    @property
    def learner(self) -> str:
        """This node's learner id."""
        return self.settings.learner

    def deltas_in_memory(self, fragment: Fragment) -> tuple[int, int]:
        """Return how many of the fragment's deltas fit in RAM, and how many to download at once."""
        fp32_bytes = 4 * sum(spec.count for spec in fragment.specs)
        return deltas_in_memory(fragment.delta.nbytes, fp32_bytes)

    async def record(self, round_number: int) -> RoundRecord | None:
        """A round's record, from memory if it is recent; None if it is unreadable."""
        recent = self.poller.commit_log.history.get(round_number)
        return recent or await self.exchange.readable_round(round_number)

    async def store(self, sealed: Sealed) -> Payload:
        """Upload a payload, and measure the upload bandwidth."""
        return await self.measurements.uplink.timed(
            self.payloads.store(sealed), sealed.buffer.nbytes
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
        """Pause after a failure in a round, because a retry transfers whole payloads again.

        The pause grows with each failure in a row. The round's commit or one of ``flags`` ends it.
        """
        pause = self.failures.pause(task, self.settings.poll_interval)
        await self.poller.wait_past(round_number, pause, *flags)
