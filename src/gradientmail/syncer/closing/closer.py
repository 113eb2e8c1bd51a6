"""Closes rounds: collects and merges snapshots, commits, and sweeps.

It imports no framework: the backend handles tensors, the exchange handles bytes, and the watch
tracks the mailbox. Any node can take over after any commit: all that the closer holds is in the
mailbox too, except for the outer state of a thin run.
"""

import asyncio
import math
from typing import NamedTuple

from gradientmail.algorithm.period import Capacity
from gradientmail.clock import Flag, wait_any, wait_or_sleep
from gradientmail.events import Contribution, RoundCommitted, RoundSuperseded
from gradientmail.exchange.records import RoundRecord
from gradientmail.runtime.daemon_calls import all_ended
from gradientmail.syncer import timing
from gradientmail.syncer.closing.adapting import Adapter, Timing, mean_step
from gradientmail.syncer.closing.collecting import Collector
from gradientmail.syncer.closing.committing import Closing, Step, compute, make_commit, takes_mean
from gradientmail.syncer.closing.election import Election
from gradientmail.syncer.closing.outer_state import Holding
from gradientmail.syncer.closing.succession import Succession
from gradientmail.syncer.closing.sweeping import Sweeper
from gradientmail.syncer.closing.wholes import Wholes
from gradientmail.syncer.context import Context
from gradientmail.syncer.facts import QuorumLacking


def may_close(accepted: int, quorum_size: int, *, everyone: bool) -> bool:
    """Whether a round has its quorum, or has one snapshot and every live learner has reported."""
    return accepted >= quorum_size or (everyone and accepted >= 1)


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


class Closer:
    """Closes rounds when it is this node's turn. Used on the loop's thread."""

    def __init__(self, node: Context) -> None:
        """The backend of ``node`` does the merging."""
        self._node, self._watch = node, node.watch
        self._quorum_size = node.run.algorithm.quorum_size
        self._first_round = node.watch.next_round
        """The round that was open when this node joined."""
        self._stopping = Flag()
        node.may_commit.set()
        tools = node.exchange, node.watch, node.pacing, node.clock, node.announce
        loses_momentum = "outer" not in node.run.storage.stored
        self._election = Election(node.learner, *tools, self._stopping, loses_momentum)
        self._holding = Holding(node)
        self._sweeper = Sweeper(node)
        self._wholes = Wholes(node)
        self._begin_term("")
        self.claim: Claim | None = None
        self._ahead: asyncio.Future[_Merged | None] | None = None
        """Collects and merges the next round while a commit is uploaded."""

    def _begin_term(self, predecessor: str) -> None:
        run, learner = self._node.run, self._node.learner
        self._succession = Succession(run, learner, self._watch.roster, predecessor)
        self._adapter = Adapter(run, self._node.settings, self._watch.progress.latest)

    def stop(self) -> None:
        """Stop soon: abandon a round that is collecting, but finish one that is committing."""
        self._stopping.set()

    def let_go(self) -> None:
        """Release all payloads."""
        self._holding.clear()

    async def run(self) -> None:
        """Close rounds until ``stop``."""
        try:
            while not self._stopping.is_set():
                number = self._watch.next_round
                await self._node.attempt("close round", self._attend, number, self._stopping)
            self._wholes.cancel()
            await self._sweeper.wait()
        finally:
            for task in (self._sweeper, self._wholes):
                task.cancel()
            await self._end_streak()

    async def _attend(self) -> None:
        """Close the next round, or wait until another node has committed it."""
        number = self._watch.next_round
        if self.claim is None or self.claim.round != number:
            self.claim = None
            await self._end_streak()
            if (attempt := await self._election.wait(number)) is None:
                if not self._stopping.is_set():
                    self._holding.clear()  # a follower holds no tensors for closing
                return
            self.claim = Claim(number, attempt)
            latest = self._watch.progress.latest
            self._begin_term(latest.merger if latest and attempt == 1 else "")
            self._sweeper.take_over(number)
        if self._watch.progress.blocked is not None:  # the watch reports that
            await self._watch.wait_past(number, 0.0, self._stopping)
            return
        self._watch.seek("closer", number, undisputed=self.claim.attempt == 1)
        self._watch.seek("next round", None)
        try:
            merged = await (self._ahead or self._merge(number))
            self._ahead = None
            if merged is not None and self._watch.next_round == number:
                await self._commit(merged, self.claim.attempt)
            elif self._watch.next_round != number:
                self._node.announce(RoundSuperseded(round=number))
        finally:
            self._watch.seek("closer", None)
            if self.claim.round == number:
                await self._end_streak()

    async def _end_streak(self) -> None:
        """Drop the work on the next round, and let the publisher upload the deltas that it kept."""
        if self._node.kept.is_allowed:
            self._node.kept.is_allowed = False
            self._watch.changed.set()
        ahead, self._ahead = self._ahead, None
        if ahead is not None:
            ahead.cancel()
            self._watch.seek("next round", None)
            await asyncio.gather(ahead, return_exceptions=True)

    # Collecting

    async def _merge(self, number: int) -> _Merged | None:
        """Collect and merge a round; None if another node has committed it, or this one stops."""
        node, collector = self._node, Collector(self._node, number)
        state = asyncio.ensure_future(self._holding.read(number))
        try:
            if (waits := await self._collect(collector)) is None or not await state:
                return None
        finally:
            state.cancel()
            await asyncio.gather(state, return_exceptions=True)
            del state  # break the cycle from its error to this frame, which keeps deltas alive
        began, fragment = node.clock.now(), collector.fragment.index
        mean = takes_mean(node, collector)
        # This attempt consumes the old state, even if it fails.
        step = await node.offload(compute, node, collector, self._holding.pop(fragment), mean)
        collector.release()
        return _Merged(collector, step, *waits, node.clock.now() - began)

    async def _collect(self, collector: Collector) -> tuple[float, float] | None:
        """Collect until the round may close. Return the seconds before and after its quorum."""
        watch, number = self._watch, collector.number
        began, quorum_at = self._node.clock.now(), None
        while not self._stopping.is_set() and watch.next_round <= number:
            changed = watch.changed.next
            if await collector.take_new():
                continue
            everyone, now = watch.roster.live <= collector.reported, self._node.clock.now()
            if watch.next_round < number and (self._is_new(number) or self._missing(collector)):
                # A learner may need the commit that is under way, so no time counts against it.
                await wait_any(changed, self._stopping)
                began = self._node.clock.now()
                continue
            if not may_close(len(collector.accepted), self._quorum_size, everyone=everyone):
                if everyone:
                    watch.snapshots.forget_others(number)
                self._tell_what_lacks(collector)
                quorum_at, pause = None, watch.poll
            elif not self._node.may_commit.is_set():
                self._wholes.cancel()
                await wait_any(changed, self._node.may_commit, self._stopping)
                continue
            elif quorum_at is None:
                quorum_at = now
                await self._look_around(collector)
                continue
            elif (pause := quorum_at + self._grace(collector) - now) <= 1e-9:
                if not everyone:  # a poll requests only some of the snapshots
                    await watch.snapshots.ask_for_all(number)
                    await collector.take_new()
                await collector.settle()
                return quorum_at - began, now - quorum_at
            await wait_or_sleep(self._node.clock, pause, changed, self._stopping)
        return None

    def _timing(self, collector: Collector) -> Timing:
        watch, late = self._watch, self._watch.snapshots.take_late()
        last, pace = watch.progress.history.get(collector.number - 1), self._node.pacing.pace()
        return self._adapter.timing(
            last, self._capacity(), pace, collector.accepted, late, watch.roster.live
        )

    def _capacity(self) -> Capacity:
        pacing, poll = self._node.pacing, self._node.settings.shortest_poll
        up, down = pacing.uplink.rate or math.inf, pacing.downlink.rate or math.inf
        return Capacity(up, down, poll, arithmetic=pacing.worker.per_round)

    def _tell_what_lacks(self, collector: Collector) -> None:
        pace = self._node.pacing.slowest(mean_step(collector.accepted.values()))
        live = self._watch.roster.live
        accepted, rejected = collector.accepted.keys(), collector.rejected.keys()
        fact = QuorumLacking(collector.number, accepted, rejected, live, pace.gap * pace.step)
        self._node.observe(fact)

    async def _look_around(self, collector: Collector) -> None:
        """Before closing, find other snapshots of the round, and learners that have just joined."""
        watch, number = self._watch, collector.number
        if len(collector.accepted) < self._quorum_size or self._is_new(number):
            await watch.list_snapshots(number)
            await watch.refresh_leases()
        else:
            await all_ended((watch.list_snapshots(number), watch.look_for_newcomers()))

    def _is_new(self, number: int) -> bool:
        """Whether this node has seen too few rounds to know the run's timing."""
        return number - self._first_round < timing.FIRST_ROUNDS

    def _missing(self, collector: Collector) -> set[str]:
        """The learners that count, and have not reported."""
        return self._adapter.expected(self._watch.roster.live - collector.reported)

    def _grace(self, collector: Collector) -> float:
        number, options, found = collector.number, self._node.run.algorithm, collector.accepted
        is_new, history = self._is_new(number), self._watch.progress.history
        # With these two options, every step counts for more than time does.
        is_in_step = options.flush_on_close and options.overlap_steps == 0
        return timing.stays_open(
            self._node.pacing.pace(mean_step(found.values()) if is_new else None),
            self._missing(collector),
            [history[one] for one in (number - 1, number - 2) if one in history],
            is_new=is_new,
            is_ending=is_in_step or any(one.final for one in found.values()),
        )

    # Committing

    async def _commit(self, merged: _Merged, attempt: int) -> None:
        """Upload, create the record; then claim the next round and sweep."""
        node, began = self._node, self._node.clock.now() - merged.merge_seconds
        number, waits = merged.collector.number, (merged.quorum_seconds, merged.grace_seconds)
        closing = Closing(merged.collector, attempt, *waits, self._timing(merged.collector))
        if len(node.run.fragments) > 1:  # else the next round starts from this commit
            self._watch.seek("next round", number + 1)
            self._ahead = asyncio.ensure_future(self._merge(number + 1))
        record, held = await make_commit(node, closing, merged.step, self._wholes)
        if not await node.identity.confirm(self._watch.progress.history.get(number - 1)):
            return
        stored = await node.exchange.commit(record)
        if self._watch.next_round == number:
            self._watch.progress.advance(stored)
        if unused := _payload_keys(record) - _payload_keys(stored):
            node.announce(RoundSuperseded(round=number))
            await node.exchange.delete(sorted(unused))
            return
        node.kept.by_round.pop(number, None)
        sync_seconds = node.clock.now() - began
        node.pacing.committed(sync_seconds)
        self._holding.put(stored, held)
        # Report the stored record. It may be another closer's, with the same payloads as ours but
        # more snapshots.
        node.announce(_committed(stored, sync_seconds))
        successor = self._succession.choose(stored, closing.collector.accepted, self._capacity())
        if successor is None:
            is_ending = any(one.final for one in closing.collector.accepted.values())
            self._wholes.begin_if_due(stored, held.theta, is_ending=is_ending)
        else:
            self._wholes.cancel()
            await self._end_streak()
            await node.kept.upload(node.store)  # an older version would not wait for them
        if await self._election.claim_next(number + 1, successor):
            self.claim = Claim(number + 1, 1)
            node.kept.is_allowed = node.run.traffic.keeps_delta
        await self._sweeper.begin(closing)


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
