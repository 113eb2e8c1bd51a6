"""A term: the rounds that one node closes in a row.

A term works ahead, on the assumption that this node closes the next rounds too. It merges a round
while the commit before goes up, and downloads the following round's deltas meanwhile. It also lets
the publisher of a thin run hold back this node's deltas. Leaving ``async with term`` undoes all
that, whatever has ended the term.
"""

import asyncio
import math
from typing import NamedTuple

from gradientmail.clock import Flag
from gradientmail.events import Contribution, RoundCommitted, RoundSuperseded
from gradientmail.exchange.records import RoundRecord
from gradientmail.exchange.sealing import Payload
from gradientmail.syncer.closing import prefetching
from gradientmail.syncer.closing.collecting import Collector
from gradientmail.syncer.closing.committing import (
    CollectedRound,
    ComputedStep,
    compute,
    make_commit,
    takes_mean,
)
from gradientmail.syncer.closing.election import Election
from gradientmail.syncer.closing.full_versions import FullVersionUploader
from gradientmail.syncer.closing.outer_state import OuterStateCache
from gradientmail.syncer.closing.succession import Succession
from gradientmail.syncer.closing.sweeping import Sweeper
from gradientmail.syncer.closing.waiting import SnapshotWaiter
from gradientmail.syncer.context import Context
from gradientmail.syncer.own_deltas import OwnDeltas
from gradientmail.syncer.watch.identity import RunIdentity
from gradientmail.timing.controller import PeriodController
from gradientmail.timing.period import Capacity
from gradientmail.timing.policy import RoundPlan


class RoundClaim(NamedTuple):
    """The right to close a round. The first ``attempt`` is 1."""

    round: int
    attempt: int


class _Merged(NamedTuple):
    """A round that only has to be stored, with the seconds that each stage took."""

    collector: Collector
    step: ComputedStep
    quorum_seconds: float
    grace_seconds: float
    merge_seconds: float


class CloserParts(NamedTuple):
    """What all terms of a node share."""

    election: Election
    own_deltas: OwnDeltas
    identity: RunIdentity
    outer_state: OuterStateCache
    sweeper: Sweeper
    full_versions: FullVersionUploader
    stopping: Flag
    first_round: int
    """The round that was open when this node joined."""


class Term:
    """Closes rounds for as long as this node holds the claim. Used on the loop's thread.

    After a failure the term may be entered again, while it ``lasts``.
    """

    def __init__(self, context: Context, parts: CloserParts, claim: RoundClaim) -> None:
        self._context = context
        self._watch = context.watch
        self._parts = parts
        self._own_deltas = parts.own_deltas
        self.claim = claim
        latest = context.watch.progress.latest
        predecessor = latest.merger if latest and claim.attempt == 1 else ""
        self._succession = Succession(
            context.run, context.learner, context.watch.roster, predecessor
        )
        self._controller = PeriodController(
            context.run.timing, context.learner, latest, is_billed=bool(context.settings.is_billed)
        )
        self._waiter = SnapshotWaiter(
            context,
            self._controller,
            parts.full_versions,
            finals_sent=parts.own_deltas.finals_sent,
            stopping=parts.stopping,
            first_round=parts.first_round,
        )
        self._prefetching: asyncio.Future[list[Payload | None]] | None = None
        """Downloads and holds deltas of the next round to be merged."""
        self._ahead: asyncio.Future[_Merged | None] | None = None
        """Collects and merges the next round while a commit is uploaded."""
        self._handover: tuple[str, CollectedRound] | None = None
        """The successor, and the term's last round."""

    @property
    def lasts(self) -> bool:
        """Whether this node has claimed the open round, and is not leaving."""
        is_leaving = self._parts.stopping.is_set() or self._watch.roster.is_out
        return self.claim.round == self._watch.next_round and not is_leaving

    async def __aenter__(self) -> None:
        """Begin the term. Nothing is done ahead before the first commit."""

    async def __aexit__(self, *_: object) -> None:
        """Drop the work on the next round, and let the publisher upload the deltas that it kept."""
        self._watch.seek("closer", None)
        self._watch.seek("next round", None)
        if self._own_deltas.may_keep:
            self._own_deltas.may_keep = False
            self._watch.changed.set()
        tasks = [task for task in (self._ahead, self._prefetching) if task is not None]
        self._ahead = None
        self._prefetching = None
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def close_round(self) -> None:
        """Commit the claimed round, unless another node does so first or this one stops."""
        round_number, attempt = self.claim
        if self._watch.progress.blocked is not None:  # the watch reports that
            self._watch.seek("closer", None)
            await self._watch.wait_past(round_number, 0.0, self._parts.stopping)
            return
        self._watch.seek("closer", round_number, undisputed=attempt == 1)
        self._watch.seek("next round", None)
        merged = await (self._ahead or self._merge(round_number))
        self._ahead = None
        if self._watch.next_round != round_number:
            self._context.announce(RoundSuperseded(round=round_number))
        elif merged is not None:
            await self._commit(merged, attempt)

    async def hand_over(self) -> None:
        """After the term, claim the next round for the successor, if there is one."""
        if self._handover is not None:
            successor, collected = self._handover
            # Upload first: a successor of an older version would not wait for these deltas.
            await self._own_deltas.upload_kept(self._context.store)
            await self._parts.election.claim_next(self.claim.round + 1, successor)
            await self._parts.sweeper.begin(collected)

    async def _merge(self, round_number: int) -> _Merged | None:
        """Collect and merge a round; None if another node has committed it, or this one stops."""
        context = self._context
        collector = Collector(context, round_number)
        loading = asyncio.ensure_future(self._parts.outer_state.read(round_number))
        try:
            if self._prefetching is not None:
                await self._prefetching
            waited = await self._waiter.collect(collector)
            if waited is None or not await loading:
                return None
        finally:
            loading.cancel()
            await asyncio.gather(loading, return_exceptions=True)
            del loading  # break the cycle from its error to this frame, which keeps deltas alive
        self._prefetching = None
        if prefetching.is_worthwhile(context, round_number + 1):
            self._prefetching = asyncio.ensure_future(
                prefetching.prefetch(context, round_number + 1)
            )
        began = context.clock.now()
        fragment = collector.fragment.index
        mean = takes_mean(context, collector)
        # This attempt consumes the old state, even if it fails.
        step = await context.offload(
            compute, context, collector, self._parts.outer_state.pop(fragment), mean
        )
        collector.release()
        self._own_deltas.cached.pop(round_number, None)
        quorum_seconds, grace_seconds = waited
        merge_seconds = context.clock.now() - began
        return _Merged(collector, step, quorum_seconds, grace_seconds, merge_seconds)

    def _plan(self, collector: Collector) -> RoundPlan:
        run = self._context.run
        previous = self._watch.progress.history.get(collector.round - 1)
        samples = previous.samples_so_far if previous else run.manifest.samples
        return self._controller.plan(
            previous,
            accepted=collector.accepted,
            late=self._watch.snapshots.take_late(),
            live=self._watch.roster.live,
            own_capacity=self._capacity(),
            durations=self._context.measurements.durations(),
            samples_left=(run.algorithm.total_samples or math.inf) - samples,
        )

    def _capacity(self) -> Capacity:
        measurements = self._context.measurements
        return Capacity(
            uplink=measurements.uplink.rate or math.inf,
            downlink=measurements.downlink.rate or math.inf,
            poll=self._watch.shortest_poll,
            arithmetic=measurements.worker.per_round,
        )

    async def _commit(self, merged: _Merged, attempt: int) -> None:
        """Upload, create the record; then claim the next round and sweep."""
        context = self._context
        began = context.clock.now() - merged.merge_seconds
        round_number = merged.collector.round
        plan = self._plan(merged.collector)
        collected = CollectedRound(
            merged.collector, attempt, merged.quorum_seconds, merged.grace_seconds, plan
        )
        if len(context.run.fragments) > 1:  # else the next round starts from this commit
            self._watch.seek("next round", round_number + 1)
            self._ahead = asyncio.ensure_future(self._merge(round_number + 1))
        record, state = await make_commit(
            context, collected, merged.step, self._parts.full_versions
        )
        previous = self._watch.progress.history.get(round_number - 1)
        if not await self._parts.identity.confirm(previous):
            return
        stored = await context.exchange.commit(record)
        if self._watch.next_round == round_number:
            self._watch.progress.advance(stored)
        if unused := _payload_keys(record) - _payload_keys(stored):
            context.announce(RoundSuperseded(round=round_number))
            await context.exchange.delete(sorted(unused))
            return
        self._own_deltas.kept.pop(round_number, None)
        sync_seconds = context.clock.now() - began
        context.measurements.committed(sync_seconds)
        self._parts.outer_state.put(stored, state)
        # Report the stored record. It may be another closer's, with the same payloads as ours but
        # more snapshots.
        context.announce(_committed(stored, sync_seconds))
        successor = self._succession.choose(stored, collected.collector.accepted, self._capacity())
        if successor is not None:
            self._parts.full_versions.cancel()
            self._handover = successor, collected
            return
        is_ending = any(snapshot.final for snapshot in collected.collector.accepted.values())
        self._parts.full_versions.begin_if_due(stored, state.theta, is_ending=is_ending)
        if await self._parts.election.claim_next(round_number + 1):
            self.claim = RoundClaim(round_number + 1, attempt=1)
            self._own_deltas.may_keep = context.run.traffic.keeps_delta
        await self._parts.sweeper.begin(collected)


def _payload_keys(record: RoundRecord) -> set[str]:
    return {ref.key for ref in record.payloads}


def _committed(record: RoundRecord, sync_seconds: float) -> RoundCommitted:
    return RoundCommitted(
        round=record.round,
        fragment=record.fragment,
        version=record.version,
        contributions=tuple(
            Contribution(
                learner=participant.learner,
                steps=participant.steps,
                tokens=participant.tokens,
                weight=participant.weight,
                scale=participant.scale,
            )
            for participant in record.participants
        ),
        rejected=record.rejected,
        cosine=record.cosine,
        quorum_seconds=record.quorum_seconds,
        grace_seconds=record.grace_seconds,
        sync_seconds=sync_seconds,
    )
