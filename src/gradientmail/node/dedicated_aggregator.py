"""The dedicated aggregator of ``gradientmail merge``: a node that merges but does not train."""

from functools import partial

from gradientmail.backend.base import Backend
from gradientmail.core.exchange import node_ids
from gradientmail.core.exchange.records import Manifest
from gradientmail.core.running_node import Executors
from gradientmail.core.syncer.run_discovery import find_manifest
from gradientmail.core.syncer.settings import QUICK_POLL
from gradientmail.core.syncer.syncer import Syncer
from gradientmail.errors import GradientMailError
from gradientmail.events import Callback, Closed, Event, RoundClaimed, RoundSeen, TookOver
from gradientmail.features.job.run_end import ending_of
from gradientmail.features.timing.fields import TimedRound
from gradientmail.mailbox.base import Mailbox
from gradientmail.node.attempt_guard import has_failed
from gradientmail.node.joiner import JobJoiner
from gradientmail.node.run import read_run
from gradientmail.node.settings import ExtendedSettings
from gradientmail.node.shared_state import ExtendedSharedState
from gradientmail.utils.pool import Pool

BEAT_SECONDS = 10.0
"""The heartbeat interval. It is short because an aggregator hands over only at a new heartbeat."""
LEAVE_SECONDS = 50.0
TURNS = 4
"""This node exits after missing this many turns in a row, since each may have stalled the run."""


class DedicatedAggregator:
    """A node without a model: it waits for a run to appear in ``store``, and merges its rounds."""

    def __init__(
        self,
        store: Mailbox,
        settings: ExtendedSettings,
        backend: Backend,
        executors: Executors,
        emit: Callback,
    ) -> None:
        self._emit = emit
        self._clock = executors.clock
        self._settings = settings
        self._make_joiner = partial(JobJoiner, store, settings, backend, executors=executors)
        self._begin()

    def _begin(self) -> None:
        self._shared_state = ExtendedSharedState(wake=lambda: None)
        self._joiner = self._make_joiner(shared_state=self._shared_state, emit=self._note)
        self._syncer: Syncer | None = None
        self._missed = list[float]()
        """The times at which other nodes closed rounds that this node should have closed.

        They are at least two heartbeats apart, so that the aggregator had a chance to hand over in
        between.
        """
        self._has_turn = False
        """Whether this node should be closing rounds; False while another dedicated one does."""

    def _note(self, event: Event) -> None:
        """Count the turns that this node misses, and pass the event on."""
        is_later = not self._missed or self._clock.now() - self._missed[-1] > 2 * BEAT_SECONDS
        latest = self._syncer.poller.commit_log.latest if self._syncer else None
        if isinstance(event, RoundClaimed | TookOver):
            self._has_turn = True
        elif isinstance(event, RoundSeen) and latest and TimedRound.of(latest).merger:
            self._has_turn = False
            self._missed = list[float]()
        elif isinstance(event, RoundSeen) and is_later and self._has_turn:
            self._missed.append(self._clock.now())
        self._emit(event)

    async def run(self) -> None:
        """Run until cancelled or removed. The caller then calls ``leave`` or ``abandon``.

        If the run is replaced as a failed attempt, it goes on with the new one.
        """
        while True:
            manifest = await find_manifest(self._joiner.connection.exchange)
            if manifest is None or await self._has_failed(manifest):
                await self._clock.sleep(self._settings.poll_interval)
                continue
            try:
                return await self._serve(manifest)
            except GradientMailError:
                if not await self._has_failed(manifest):
                    raise
            await self._joiner.connection.leave(max_wait=LEAVE_SECONDS, finish=False)
            self._begin()

    async def _has_failed(self, manifest: Manifest) -> bool:
        return await has_failed(self._joiner.connection.exchange.mailbox, manifest.run_id)

    async def _serve(self, manifest: Manifest) -> None:
        self._syncer = await self._joiner.join_without_model(read_run(manifest))
        while self._shared_state.failure is None and len(self._missed) < TURNS:
            if ending_of(self._syncer.poller).is_out:
                return
            await self._clock.sleep(self._settings.poll_interval)
        raise self._shared_state.failure or GradientMailError(
            "this node cannot merge rounds in time, so it leaves them to the others. Fix the "
            "errors above, or start it on a faster machine or network"
        )

    async def leave(self) -> None:
        """Finish a commit that is under way, and delete the lease."""
        if self._syncer is None:
            await self._joiner.connection.leave(max_wait=LEAVE_SECONDS, finish=False)
            return
        await self._syncer.leave(max_wait=LEAVE_SECONDS, finish=self._shared_state.failure is None)
        last_round = self._syncer.poller.next_round - 1
        self._emit(Closed(learner=self._settings.learner, rounds_seen=last_round, clean=True))

    async def abandon(self) -> None:
        """Cancel all tasks at once, as if the process were killed."""
        await self._joiner.connection.abandon()


async def merge(
    store: Mailbox,
    backend: Backend,
    emit: Callback,
    threads: int,
    *,
    billed: bool | None = None,
    max_requests_per_minute: int | None = None,
) -> None:
    """Merge the rounds of the run in ``store`` until cancelled."""
    name = node_ids.merger_id()
    settings = ExtendedSettings(
        name,
        lease_every=BEAT_SECONDS,
        scratch="auto",
        quick_poll=QUICK_POLL,  # in any store, so that the learners alone set the pace
        threads=threads,
        is_billed=billed,
        max_requests_per_minute=max_requests_per_minute,
    )
    executors = Executors(offload=Pool(threads, f"gradientmail-{name}").offload)
    merger = DedicatedAggregator(store, settings, backend, executors, emit)
    try:
        await merger.run()
    finally:
        await merger.leave()
