"""The parts that work beside a node's rounds: the dealer, a queue's units, the first batches.

The rounds know none of them. A host starts them once it has joined, and lets them settle once its
last commits have come.
"""

from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Protocol, Self

from gradientmail.backend.base import Parameters
from gradientmail.data.dealer import Dealer
from gradientmail.diagnostics.same_batches import FirstBatches
from gradientmail.events import Callback
from gradientmail.runtime.loop_thread import LoopThread
from gradientmail.runtime.open_sessions import Peers
from gradientmail.session.comparing import StartComparison
from gradientmail.session.lifecycle import Lifecycle
from gradientmail.session.queue_units import PendingUnits


class Companion(Protocol):
    """A task on the loop's thread that notes in the mailbox what the commits hold."""

    async def run(self) -> None:
        """Work until the node ends."""
        ...

    async def close(self) -> None:
        """Write the last notes. No more commits will come."""
        ...


@dataclass(frozen=True, slots=True)
class Companions:
    """The companions of one process. One that does not use the mailbox has only the first."""

    first_batches: FirstBatches
    dealer: Dealer | None = None
    """Claims the node's share of the data."""
    peers: Peers | None = None
    """What shared queues and barriers may ask of the node, and tell it."""
    tasks: tuple[Companion, ...] = ()

    @classmethod
    def start(
        cls,
        life: Lifecycle,
        thread: LoopThread,
        own: Parameters,
        *,
        announce: Callback,
        has_resumed: Callable[[], bool],
        has_ranks: bool,
    ) -> Self:
        """``own`` is this process's part of the model."""
        units = PendingUnits(life, thread.notify)
        dealer = Dealer(life.node, life.handoff, Random(), thread.notify)
        tasks = (units, dealer)
        for task in tasks:
            thread.submit(task.run())
        comparison = StartComparison(life.node, thread, own, announce, has_resumed)
        idle = None if has_ranks else units.idle
        peers = Peers(is_ending=life.handoff.will_stop, has_read=units.add, idle=idle)
        return cls(comparison.first_batches, dealer, peers, tasks)

    async def settle(self) -> None:
        """Let each task write its last notes."""
        for task in self.tasks:
            await task.close()
