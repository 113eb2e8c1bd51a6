"""A term: the rounds that one node closes in a row.

A term works ahead, on the assumption that this node closes the next round too. It merges that round
while a commit goes up, and lets the publisher of a thin run hold back this node's deltas. Leaving
``async with term`` undoes both, whatever has ended the term.
"""

import asyncio
import math
from typing import NamedTuple

from gradientmail.clock import Flag
from gradientmail.events import Contribution, RoundCommitted, RoundSuperseded
from gradientmail.exchange.records import RoundRecord
from gradientmail.syncer.closing.collecting import Collector
from gradientmail.syncer.closing.committing import Closing, Step, compute, make_commit, takes_mean
from gradientmail.syncer.closing.election import Election
from gradientmail.syncer.closing.outer_state import Holding
from gradientmail.syncer.closing.succession import Succession
from gradientmail.syncer.closing.sweeping import Sweeper
from gradientmail.syncer.closing.waiting import Waiting
from gradientmail.syncer.closing.wholes import Wholes
from gradientmail.syncer.context import Context
from gradientmail.syncer.own_deltas import OwnDeltas
from gradientmail.syncer.watch.identity import RunIdentity
from gradientmail.timing.controller import PeriodController
from gradientmail.timing.period import Capacity
from gradientmail.timing.policy import RoundPlan


class Claim(NamedTuple):
    """The right to close a round. The first ``attempt`` is 1."""

    round: int
    attempt: int


class _Merged(NamedTuple):
    """A round that only has to be stored, with the seconds that each stage took."""

    collector: Collector
    step: Step
    quorum_seconds: float
    grace_seconds: float
    merge_seconds: float


class Tools(NamedTuple):
    """What all terms of a node share."""

    election: Election
    own_deltas: OwnDeltas
    identity: RunIdentity
    holding: Holding
    sweeper: Sweeper
    wholes: Wholes
    stopping: Flag
    first_round: int
    """The round that was open when this node joined."""


class Term:
    """Used on the loop's thread. After a failure it may be entered again, while it ``lasts``."""

    def __init__(self, context: Context, tools: Tools, claim: Claim) -> None:
        self._context, self._watch, self._tools = context, context.watch, tools
        self._own_deltas = tools.own_deltas
        self.claim = claim
        latest = context.watch.progress.latest
        predecessor = latest.merger if latest and claim.attempt == 1 else ""
        self._succession = Succession(
            context.run, context.learner, context.watch.roster, predecessor
        )
        self._controller = PeriodController(
            context.run.timing, context.learner, latest, is_billed=context.settings.is_billed
        )
        self._waiting = Waiting(
            context,
            self._controller,
            tools.wholes,
            finals_sent=tools.own_deltas.finals_sent,
            stopping=tools.stopping,
            first_round=tools.first_round,
        )
        self._ahead: asyncio.Future[_Merged | None] | None = None
        """Collects and merges the next round while a commit is uploaded."""
        self._handover: tuple[str, Closing] | None = None
        """The successor, and the term's last round."""

    @property
    def lasts(self) -> bool:
        """Whether this node has claimed the open round, and is not leaving."""
        is_leaving = self._tools.stopping.is_set() or self._watch.roster.is_out
        return self.claim.round == self._watch.next_round and not is_leaving

    async def __aenter__(self) -> None:
        """Nothing is done ahead before the first commit."""

    async def __aexit__(self, *_: object) -> None:
        """Drop the work on the next round, and let the publisher upload the deltas that it kept."""
        self._watch.seek("closer", None)
        self._watch.seek("next round", None)
        if self._own_deltas.may_keep:
            self._own_deltas.may_keep = False
            self._watch.changed.set()
        ahead, self._ahead = self._ahead, None
        if ahead is not None:
            ahead.cancel()
            await asyncio.gather(ahead, return_exceptions=True)

    async def close_round(self) -> None:
        """Commit the claimed round, unless another node does so first or this one stops."""
        number, attempt = self.claim
        if self._watch.progress.blocked is not None:  # the watch reports that
            self._watch.seek("closer", None)
            await self._watch.wait_past(number, 0.0, self._tools.stopping)
            return
        self._watch.seek("closer", number, undisputed=attempt == 1)
        self._watch.seek("next round", None)
        merged = await (self._ahead or self._merge(number))
        self._ahead = None
        if self._watch.next_round != number:
            self._context.announce(RoundSuperseded(round=number))
        elif merged is not None:
            await self._commit(merged, attempt)

    async def hand_over(self) -> None:
        """After the term, claim the next round for the successor, if there is one."""
        if self._handover is not None:
            successor, closing = self._handover
            await self._own_deltas.upload_kept(
                self._context.store
            )  # an older version would not wait
            await self._tools.election.claim_next(self.claim.round + 1, successor)
            await self._tools.sweeper.begin(closing)

    async def _merge(self, number: int) -> _Merged | None:
        """Collect and merge a round; None if another node has committed it, or this one stops."""
        context, collector = self._context, Collector(self._context, number)
        state = asyncio.ensure_future(self._tools.holding.read(number))
        try:
            if (waits := await self._waiting.collect(collector)) is None or not await state:
                return None
        finally:
            state.cancel()
            await asyncio.gather(state, return_exceptions=True)
            del state  # break the cycle from its error to this frame, which keeps deltas alive
        began, fragment = context.clock.now(), collector.fragment.index
        mean = takes_mean(context, collector)
        # This attempt consumes the old state, even if it fails.
        step = await context.offload(
            compute, context, collector, self._tools.holding.pop(fragment), mean
        )
        collector.release()
        self._own_deltas.cached.pop(number, None)
        return _Merged(collector, step, *waits, context.clock.now() - began)

    def _plan(self, collector: Collector) -> RoundPlan:
        run = self._context.run
        previous = self._watch.progress.history.get(collector.number - 1)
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
        measurements, poll = self._context.measurements, self._context.settings.shortest_poll
        up, down = measurements.uplink.rate or math.inf, measurements.downlink.rate or math.inf
        return Capacity(up, down, poll, arithmetic=measurements.worker.per_round)

    async def _commit(self, merged: _Merged, attempt: int) -> None:
        """Upload, create the record; then claim the next round and sweep."""
        context, began = self._context, self._context.clock.now() - merged.merge_seconds
        number, waits = merged.collector.number, (merged.quorum_seconds, merged.grace_seconds)
        closing = Closing(merged.collector, attempt, *waits, self._plan(merged.collector))
        if len(context.run.fragments) > 1:  # else the next round starts from this commit
            self._watch.seek("next round", number + 1)
            self._ahead = asyncio.ensure_future(self._merge(number + 1))
        record, held = await make_commit(context, closing, merged.step, self._tools.wholes)
        if not await self._tools.identity.confirm(self._watch.progress.history.get(number - 1)):
            return
        stored = await context.exchange.commit(record)
        if self._watch.next_round == number:
            self._watch.progress.advance(stored)
        if unused := _payload_keys(record) - _payload_keys(stored):
            context.announce(RoundSuperseded(round=number))
            await context.exchange.delete(sorted(unused))
            return
        self._own_deltas.kept.pop(number, None)
        sync_seconds = context.clock.now() - began
        context.measurements.committed(sync_seconds)
        self._tools.holding.put(stored, held)
        # Report the stored record. It may be another closer's, with the same payloads as ours but
        # more snapshots.
        context.announce(_committed(stored, sync_seconds))
        successor = self._succession.choose(stored, closing.collector.accepted, self._capacity())
        if successor is not None:
            self._tools.wholes.cancel()
            self._handover = successor, closing
            return
        is_ending = any(one.final for one in closing.collector.accepted.values())
        self._tools.wholes.begin_if_due(stored, held.theta, is_ending=is_ending)
        if await self._tools.election.claim_next(number + 1):
            self.claim = Claim(number + 1, 1)
            self._own_deltas.may_keep = context.run.traffic.keeps_delta
        await self._tools.sweeper.begin(closing)


def _payload_keys(record: RoundRecord) -> set[str]:
    return {ref.key for ref in record.payloads}


def _committed(record: RoundRecord, sync_seconds: float) -> RoundCommitted:
    return RoundCommitted(
        round=record.round,
        fragment=record.fragment,
        version=record.version,
        contributions=tuple(
            Contribution(
                learner=p.learner, steps=p.steps, tokens=p.tokens, weight=p.weight, scale=p.scale
            )
            for p in record.participants
        ),
        rejected=record.rejected,
        cosine=record.cosine,
        quorum_seconds=record.quorum_seconds,
        grace_seconds=record.grace_seconds,
        sync_seconds=sync_seconds,
    )
