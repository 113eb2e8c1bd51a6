"""The background half of a node that has joined: creates its components, and starts their tasks.

A session runs one syncer on an event loop of its own; the simulator runs many on one event loop.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import override

from gradientmail.backend.base import Parameters
from gradientmail.core.exchange.records import RoundRecord
from gradientmail.core.learner.shared_state import SharedState, rounds_held
from gradientmail.core.syncer.aggregation.aggregator import Aggregator
from gradientmail.core.syncer.commits import Commits
from gradientmail.core.syncer.connection import NodeConnection
from gradientmail.core.syncer.context import Context
from gradientmail.core.syncer.fetcher import Fetcher
from gradientmail.core.syncer.own_deltas import OwnDeltas
from gradientmail.core.syncer.publisher import Publisher
from gradientmail.core.syncer.relay import Relay
from gradientmail.core.syncer.snapshot_buffers import SnapshotBuffers
from gradientmail.core.syncer.tasks import Work
from gradientmail.core.syncer.whole import WholeCommits
from gradientmail.errors import GradientMailError
from gradientmail.events import Joined, MailboxCaution, TaskFailed
from gradientmail.events.reporting import in_words, shown_address
from gradientmail.features.carry.pending_snapshots import PendingSnapshots
from gradientmail.features.diagnostics.timekeeper import Timekeeper
from gradientmail.features.incremental.commits import ThinCommits
from gradientmail.features.incremental.storage import ThinStorage
from gradientmail.features.job.last_round import await_last_round, await_others, mark_early_stop
from gradientmail.features.metrics.evaluation_writer import EvaluationWriter
from gradientmail.features.model_state.transfers import StateTransfers
from gradientmail.mailbox.base import Cautious
from gradientmail.node.states import StopReason
from gradientmail.utils.clock import Flag, Signal

CAUTIONS_SECONDS = 2.0
"""A clean exit waits up to this many seconds for tasks that only produce warnings."""


class Syncer:
    """The background tasks that every node runs: polling the mailbox, and serving as aggregator.

    A dedicated aggregator needs only these; ``TrainingSyncer`` adds those of a node that trains.
    Made and used on the background thread.
    """

    def __init__(
        self, connection: NodeConnection, context: Context, shared_state: SharedState
    ) -> None:
        """Start the tasks that a node needs even if it trains nothing."""
        self.connection = connection
        self.context = context
        self.settings = context.settings
        self.exchange = context.exchange
        self.poller = context.poller
        self.token = connection.token
        self._own_deltas = OwnDeltas(context)
        self._commits: Commits = (
            ThinCommits(context, shared_state, self._own_deltas)
            if isinstance(context.run.storage, ThinStorage)
            else WholeCommits(context)
        )
        merge_backend = self.settings.merge_backend or context.arithmetic
        aggregator_context = replace(context, arithmetic=merge_backend)
        self.aggregator = Aggregator(
            aggregator_context,
            self._own_deltas,
            self._commits,
            connection.identity,
            connection.stop_closing,
        )

        joined = Joined(
            learner=context.learner,
            rounds_seen=rounds_held(shared_state.anchors),
            mailbox=shown_address(connection.mailbox),
        )
        context.emit(joined)
        connection.tasks.start_endless(self.poller.run(context.failures))
        self._aggregator_ended = Flag()
        """Kept instead of the aggregator's task, whose frames would hold buffers once cancelled."""
        closing = connection.tasks.start_finite(self.aggregator.run())
        closing.add_done_callback(lambda _: self._aggregator_ended.set())
        if isinstance(connection.mailbox, Cautious):
            self.advise(partial(self._tell_cautions, connection.mailbox))

    def advise(self, work: Callable[[], Work]) -> None:
        """Start ``work`` that only produces warnings. It may fail; an exit waits only briefly."""

        async def optional() -> None:
            with contextlib.suppress(GradientMailError, OSError):
                await work()

        self.connection.tasks.start_finite(optional(), CAUTIONS_SECONDS)

    async def _tell_cautions(self, mailbox: Cautious) -> None:
        for caution in await mailbox.cautions():
            event = MailboxCaution(
                subject=caution.subject, detail=caution.detail, advice=caution.advice
            )
            self.context.emit(event)

    async def history(self, rounds: Iterable[int]) -> Mapping[int, RoundRecord]:
        """The records that this node remembers, and the readable ones of ``rounds``, by round."""
        known = dict(self.poller.commit_log.history)
        unknown = sorted(set(rounds) - known.keys())
        records = await asyncio.gather(*map(self.exchange.readable_round, unknown))
        return known | {record.round: record for record in records if record}

    def end_run(self) -> asyncio.Task[None]:
        """Ask all nodes to end the run. The task ends once the request is stored."""

        async def work() -> None:
            request = self.poller.ending.request
            while not self.poller.ending.is_requested:
                await self.context.attempt("end", request, self.poller.next_round)

        return self.connection.tasks.start_finite(work())

    def see_run_out(self, reason: StopReason, *, ends_run: bool) -> asyncio.Task[None]:
        """Stop taking part in rounds. The task ends once this node knows the run's last round.

        A node that is ``DONE`` first waits for the others to finish the run.
        """

        async def work() -> None:
            self.connection.stop_closing.set()
            await self._aggregator_ended.wait()
            try:
                if ends_run:  # its request may still be on its way
                    await self.end_run()
                await self.connection.give_up_lease()
                if reason is StopReason.EARLY:
                    await mark_early_stop(self.context)
                if reason is StopReason.DONE:
                    await await_others(self.context)
                if self.poller.ending.is_due:
                    await await_last_round(self.context)
            except Exception as error:  # the model holds a commit, and the program may save it
                self.context.emit(TaskFailed(task="end", error=in_words(error), repeated=False))

        return self.connection.tasks.start_finite(work(), max_wait=0.0)

    async def leave(self, *, max_wait: float, finish: bool) -> None:
        """Leave as ``NodeConnection.leave`` does, and report if the lease could not be deleted."""
        failure = await self.connection.leave(max_wait=max_wait, finish=finish)
        if failure is not None:
            self.context.emit(TaskFailed(task="lease", error=failure, repeated=False))

    def release(self) -> None:
        """Release all payloads. Call it after the event loop has ended."""
        self.aggregator.release()
        self._own_deltas.clear()
        self.context.versions.clear()


class TrainingSyncer(Syncer):
    """The ``Syncer`` of a node that trains: it also uploads snapshots, and downloads commits."""

    def __init__(
        self,
        connection: NodeConnection,
        context: Context,
        shared_state: SharedState,
        parameters: Parameters,
    ) -> None:
        """Start all background tasks. ``parameters`` hold the shared state's anchors."""
        super().__init__(connection, context, shared_state)
        connection.outages.is_training = True
        self.woken = Signal()
        """To be set whenever the learner has changed the shared state."""
        run = context.run
        snapshot_buffers = SnapshotBuffers(
            run, shared_state, context.backend, context.payloads.take, context.offload
        )
        self._pending_snapshots = PendingSnapshots(
            run, shared_state, self.poller.commit_log, context.learner, self.settings.carry
        )
        self.evaluations = EvaluationWriter(context, connection.leaving)
        self.states = StateTransfers(context, shared_state, self.woken)
        self.fetcher = Fetcher(
            context, shared_state, parameters, snapshot_buffers, self._pending_snapshots, self.woken
        )
        publisher = Publisher(
            context,
            shared_state,
            snapshot_buffers=snapshot_buffers,
            pending_snapshots=self._pending_snapshots,
            own_deltas=self._own_deltas,
            commits=self._commits,
            evaluations=self.evaluations,
            states=self.states,
            timekeeper=Timekeeper(context, shared_state, connection.began_at),
            woken=self.woken,
        )
        relay = Relay(context, shared_state, snapshot_buffers, publisher, self.woken)

        for part in (relay, publisher, self.fetcher):
            connection.tasks.start_endless(part.run())
        if not shared_state.keeps_state_local:
            connection.tasks.start_endless(self.states.upload())
            connection.tasks.start_endless(self.states.download())
        connection.tasks.start_finite(self.evaluations.run())

    async def bring_newest(self) -> Exception | None:
        """Post the newest commits and state. Return the error of what is unreadable."""
        failed = await self.fetcher.bring_newest()
        try:
            await self.states.bring_newest()
        except Exception as error:
            return failed or error
        return failed

    @override
    def release(self) -> None:
        super().release()
        self._pending_snapshots.clear()
        self.states.release()
