"""Optional features that run alongside the rounds: data sharding, queues and batch checks.

The round protocol does not depend on any of them. A ``MainWorker`` starts them after joining, and
lets them write their final state once its last commits have arrived.
"""

from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Protocol, Self

from gradientmail.backend.base import Parameters
from gradientmail.events import Callback
from gradientmail.features.diagnostics.same_batches import FirstBatches
from gradientmail.features.sharding.shard_coordinator import ShardCoordinator
from gradientmail.node.running_node import JobNode
from gradientmail.session.queue_units import PendingUnits
from gradientmail.session.start_comparison import StartComparison
from gradientmail.utils.loop_thread import LoopThread
from gradientmail.utils.open_sessions import Peers


class DataService(Protocol):
    """A service that has something left to do in the mailbox when its node leaves."""

    async def close(self) -> None:
        """Write the final state. No more commits will arrive."""
        ...


@dataclass(frozen=True, slots=True)
class DataServices:
    """A process's access to data sharding, shared queues and the check for identical batches.

    Ranks other than the first have only ``first_batches``, which fingerprints the batches for that
    check.
    """

    first_batches: FirstBatches
    coordinator: ShardCoordinator | None = None
    """Claims the node's share of the data."""
    peers: Peers | None = None
    """The interface through which shared queues and barriers talk to the node."""
    tasks: tuple[DataService, ...] = ()

    @classmethod
    def start(
        cls,
        node: JobNode,
        thread: LoopThread,
        own: Parameters,
        *,
        emit: Callback,
        has_resumed: Callable[[], bool],
        has_ranks: bool,
        changes_data: bool = False,
    ) -> Self:
        """Create and start the services. ``own`` is this process's part of the model.

        If the node ``changes_data``, its data takes the place of the run's.
        """
        units = PendingUnits(node, thread.notify)
        random = Random(node.learner.seed)
        coordinator = ShardCoordinator(
            node.syncer, node.job, random, thread.notify, changes_data=changes_data
        )
        for task in (units, coordinator):
            thread.submit(task.run())
        comparison = StartComparison(node.syncer, thread, own, emit, has_resumed)
        idle = None if has_ranks else units.idle
        peers = Peers(is_ending=node.job.will_stop, has_read=units.add, idle=idle)
        return cls(comparison.first_batches, coordinator, peers, (units, coordinator, comparison))

    async def settle(self) -> None:
        """Let each task write its final state."""
        for task in self.tasks:
            await task.close()
