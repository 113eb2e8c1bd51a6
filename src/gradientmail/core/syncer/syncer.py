"""The background half of a node that has joined: creates its components, and starts their tasks.

A session runs one syncer on an event loop of its own; the simulator runs many on one event loop.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Mapping

from gradientmail.backend.base import Parameters
from gradientmail.core.exchange.records import RoundRecord
from gradientmail.core.learner.shared_state import SharedState
from gradientmail.core.syncer.aggregation.aggregator import Aggregator
from gradientmail.core.syncer.connection import NodeConnection
from gradientmail.core.syncer.context import Context
from gradientmail.core.syncer.fetcher import Fetcher
from gradientmail.core.syncer.plugins import Plugins
from gradientmail.core.syncer.publisher import Publisher
from gradientmail.core.syncer.relay import Relay
from gradientmail.core.syncer.snapshot_buffers import SnapshotBuffers
from gradientmail.core.syncer.tasks import Work
from gradientmail.errors import GradientMailError
from gradientmail.events import MailboxCaution, TaskFailed
from gradientmail.mailbox.base import Cautious
from gradientmail.utils.clock import Flag

CAUTIONS_SECONDS = 2.0
"""A clean exit waits up to this many seconds for tasks that only produce warnings."""


class Syncer:
    """The background tasks that every node runs: polling the mailbox, and serving as aggregator.

    A dedicated aggregator needs only these; ``TrainingSyncer`` adds those of a node that trains.
    Made and used on the background thread.
    """

    def __init__(self, connection: NodeConnection, context: Context, plugins: Plugins) -> None:
        """Start the tasks that a node needs even if it trains nothing."""
        self.connection = connection
        self.context = context
        self.settings = context.settings
        self.exchange = context.exchange
        self.poller = context.poller
        self.token = connection.token
        self._plugins = plugins
        self.aggregator = Aggregator(
            context,
            plugins,
            connection.identity,
            connection.stop_closing,
        )

        connection.tasks.start_endless(self.poller.run(context.failures))
        self.aggregator_ended = Flag()
        """Set once this node closes no more rounds. Keeping the task would keep its buffers."""
        closing = connection.tasks.start_finite(self.aggregator.run())
        closing.add_done_callback(lambda _: self.aggregator_ended.set())

    def start_check(self, work: Callable[[], Work]) -> None:
        """Start ``work`` that only produces warnings. It may fail; an exit waits only briefly."""

        async def optional() -> None:
            with contextlib.suppress(GradientMailError, OSError):
                await work()

        self.connection.tasks.start_finite(optional(), CAUTIONS_SECONDS)

    async def report_cautions(self, mailbox: Cautious) -> None:
        """Emit a ``MailboxCaution`` for each problem that the store finds in its own setup."""
        for caution in await mailbox.cautions():
            event = MailboxCaution(
                subject=caution.subject, detail=caution.detail, advice=caution.advice
            )
            self.context.emit(event)

    async def history(self, rounds: Iterable[int]) -> Mapping[int, RoundRecord]:
        """Return the recent round records and the readable ones of ``rounds``, by round."""
        known = dict(self.poller.commit_log.history)
        unknown = sorted(set(rounds) - known.keys())
        records = await asyncio.gather(*map(self.exchange.readable_round, unknown))
        return known | {record.round: record for record in records if record}

    async def leave(self, *, max_wait: float, finish: bool) -> None:
        """Leave as ``NodeConnection.leave`` does, and report if the lease could not be deleted."""
        failure = await self.connection.leave(max_wait=max_wait, finish=finish)
        if failure is not None:
            self.context.emit(TaskFailed(task="lease", error=failure, repeated=False))

    def release(self) -> None:
        """Release all payloads. Call it after the event loop has ended."""
        self.aggregator.release()
        self.context.own_deltas.cached.clear()
        for release in self._plugins.releases:
            release()
        self.context.versions.clear()


class TrainingSyncer(Syncer):
    """The ``Syncer`` of a node that trains: it also uploads snapshots, and downloads commits."""

    def __init__(
        self,
        connection: NodeConnection,
        context: Context,
        plugins: Plugins,
        shared_state: SharedState,
        parameters: Parameters,
    ) -> None:
        """Start all background tasks. ``parameters`` hold the shared state's anchors."""
        super().__init__(connection, context, plugins)
        run = context.run
        snapshot_buffers = SnapshotBuffers(
            run, shared_state, context.backend, context.payloads.take, context.offload
        )
        self.fetcher = Fetcher(context, shared_state, parameters, snapshot_buffers, plugins.loader)
        publisher = Publisher(
            context,
            shared_state,
            snapshot_buffers=snapshot_buffers,
            plugins=plugins,
        )
        relay = Relay(context, shared_state, snapshot_buffers, publisher, plugins.relays)
        for part in (relay, publisher, self.fetcher):
            connection.tasks.start_endless(part.run())
        for start in plugins.tasks:
            start(connection.tasks)

    async def bring_newest(self) -> Exception | None:
        """Download the newest commits, and pass them to the training thread.

        Returns the first error instead of raising it, so that the node can load all the rest.
        """
        failed = await self.fetcher.bring_newest()
        try:
            for download in self._plugins.last_downloads:
                await download()
        except Exception as error:
            return failed or error
        return failed
