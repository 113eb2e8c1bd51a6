"""Closes rounds: collects and merges snapshots, commits, and sweeps.

It imports no framework: the backend handles tensors, the exchange handles bytes, and the watch
tracks the mailbox. Any node can take over after any commit: all that the closer holds is in the
mailbox too, except for the outer state of a thin run.
"""

import asyncio
import math
from dataclasses import replace

from gradientmail.algorithm.period import Capacity
from gradientmail.clock import Flag, wait_any, wait_or_sleep
from gradientmail.events import Contribution, RoundCommitted, RoundSuperseded
from gradientmail.exchange.records import RoundRecord
from gradientmail.runtime.daemon_calls import all_ended
from gradientmail.syncer import timing
from gradientmail.syncer.closing.adapting import Adapter, Timing
from gradientmail.syncer.closing.collecting import Collector
from gradientmail.syncer.closing.committing import Closing, make_commit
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
        self.claim: tuple[int, int] | None = None
        """The claim that this node holds, as its round and its number within that round."""
        self._collectors: dict[int, Collector] = {}
        """The collector of each open round. A round opens while the previous one is committing."""

    def _begin_term(self, predecessor: str) -> None:
        run, learner = self._node.run, self._node.learner
        self._succession = Succession(run, learner, self._watch.roster, predecessor)
        self._adapter = Adapter(run, learner)

    def stop(self) -> None:
        """Stop soon: abandon a round that is collecting, but finish one that is committing."""
        self._stopping.set()

    def let_go(self) -> None:
        """Release all payloads."""
        self._collectors.clear()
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

    async def _attend(self) -> None:
        """Close the next round, or wait until another node has committed it."""
        number = self._watch.next_round
        if self.claim is None or self.claim[0] != number:
            self.claim = None
            self._collectors.clear()
            if (attempt := await self._election.wait(number)) is None:
                if not self._stopping.is_set():
                    self._holding.clear()  # a follower holds no tensors for closing
                return
            self.claim = (number, attempt)
            latest = self._watch.progress.latest
            self._begin_term(latest.merger if latest and attempt == 1 else "")
            self._sweeper.take_over(number)
        if self._watch.progress.blocked is not None:  # the watch reports that
            await self._watch.wait_past(number, 0.0, self._stopping)
            return
        self._watch.seek("closer", number, undisputed=self.claim[1] == 1)
        state = asyncio.ensure_future(self._holding.read(number))
        try:
            closing = await self._collect(number, self.claim[1])
            if closing is not None and await state:
                await self._commit(closing)
        finally:
            state.cancel()
            await asyncio.gather(state, return_exceptions=True)
            del state  # break the cycle from its error to this frame, which keeps deltas alive
            self._watch.seek("closer", None)
            self._collectors.pop(number, None)

    # Collecting

    async def _collect(self, number: int, claim: int) -> Closing | None:
        """Collect snapshots until the round may close.

        Returns None if another node has committed the round, or if this node is stopping.
        """
        watch, collector = self._watch, self._collector(number)
        began, quorum_at = self._node.clock.now(), None
        while not self._stopping.is_set():
            changed = watch.changed.next
            if watch.next_round != number:
                self._node.announce(RoundSuperseded(round=number))
                break
            if await collector.take_new():
                continue
            everyone, now = watch.roster.live <= collector.reported, self._node.clock.now()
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
            elif everyone or (pause := quorum_at + self._grace(collector) - now) <= 1e-9:
                if not everyone:  # a poll requests only some of the snapshots
                    await watch.snapshots.ask_for_all(number)
                    await collector.take_new()
                await collector.settle()
                waits = quorum_at - began, now - quorum_at
                return Closing(collector, claim, *waits, await self._timing(collector))
            await wait_or_sleep(self._node.clock, pause, changed, self._stopping)
        return None

    async def _timing(self, collector: Collector) -> Timing:
        schedule, watch, accepted = self._node.run.schedule, self._watch, collector.accepted
        if not schedule.adaptive:
            return Timing(schedule.due_step(collector.number), self._node.pacing.awaited(accepted))
        last = watch.progress.history.get(collector.number - 1)
        late = await watch.snapshots.read_late()
        return self._adapter.timing(last, self._capacity(), accepted, late, watch.roster.live)

    def _capacity(self) -> Capacity:
        pacing, poll = self._node.pacing, self._node.settings.shortest_poll
        up, down = pacing.uplink.rate or math.inf, pacing.downlink.rate or math.inf
        return Capacity(up, down, poll, arithmetic=pacing.worker.per_round)

    def _collector(self, number: int) -> Collector:
        if number not in self._collectors:
            self._collectors[number] = Collector(self._node, number)
        return self._collectors[number]

    def _tell_what_lacks(self, collector: Collector) -> None:
        pace, live = self._node.pacing.slowest(collector.step_seconds()), self._watch.roster.live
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

    def _grace(self, collector: Collector) -> float:
        """How long the round stays open after its quorum, unless every live learner reports."""
        latest, missing = self._watch.progress.latest, self._watch.roster.live - collector.reported
        awaited = set(latest.awaited if latest else ())
        if latest and latest.period:
            awaited.update(one.learner for one in latest.participants)
            if missing.issubset(latest.period.too_slow):
                return 0.0
        stretch = self._node.pacing.pace().stretch if missing & awaited else 0.0
        return max(self._usual_grace(collector), stretch)

    def _usual_grace(self, collector: Collector) -> float:
        if self._is_new(collector.number):
            return timing.grace(self._node.pacing.pace(collector.step_seconds()), patient=True)
        algorithm, pace = self._node.run.algorithm, self._node.pacing.pace()
        # A leaving learner publishes early, before the others poll for the round's snapshots. And
        # with these two options, every step counts for more than time does.
        if any(record.final for record in collector.accepted.values()) or (
            algorithm.flush_on_close and algorithm.overlap_steps == 0
        ):
            pace = replace(pace, ahead=0)  # a learner that trains no further has no slack
            return timing.grace(pace, patient=self._lacks_recent_learner(collector))
        return timing.grace(pace, patient=False)

    def _lacks_recent_learner(self, collector: Collector) -> bool:
        """Whether a live learner from either of the last two rounds has not reported yet."""
        history = self._watch.progress.history
        missing = self._watch.roster.live - collector.reported
        last = filter(None, map(history.get, (collector.number - 1, collector.number - 2)))
        return any(part.learner in missing for record in last for part in record.participants)

    # Committing

    async def _commit(self, closing: Closing) -> None:
        """Commit the round, and meanwhile collect the next one's snapshots."""
        merged, enough = Flag(), Flag()
        early = asyncio.ensure_future(self._fill(closing.collector.number + 1, merged, enough))
        try:
            await self._store(closing, merged)
        except asyncio.CancelledError:
            early.cancel()
            raise
        finally:
            # Let the task finish: if it were cancelled, a snapshot would be judged but not held.
            enough.set()
            await asyncio.gather(early, return_exceptions=True)

    async def _store(self, closing: Closing, merged: Flag) -> None:
        """Merge, upload, create the record; then claim the next round and sweep."""
        node, began = self._node, self._node.clock.now()
        number, fragment = closing.collector.number, closing.collector.fragment.index
        # This attempt consumes the old state, even if it fails.
        record, held = await make_commit(
            node, closing, self._holding.pop(fragment), merged, self._wholes
        )
        if not await node.identity.confirm(self._watch.progress.history.get(number - 1)):
            return
        stored = await node.exchange.commit(record)
        if self._watch.next_round == number:
            self._watch.progress.advance(stored)
        if unused := _payload_keys(record) - _payload_keys(stored):
            node.announce(RoundSuperseded(round=number))
            await node.exchange.delete(sorted(unused))
            return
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
        if await self._election.claim_next(number + 1, successor):
            self.claim = (number + 1, 1)
        await self._sweeper.begin(closing)

    async def _fill(self, number: int, merged: Flag, enough: Flag) -> None:
        """Wait for ``merged``, then collect the next round's snapshots until ``enough`` is set."""
        await wait_any(merged, enough)
        collector, poll = self._collector(number), self._watch.poll
        self._watch.seek("next round", number)
        try:
            while not enough.is_set():
                changed = self._watch.changed.next
                if not await collector.take_new():
                    await wait_or_sleep(self._node.clock, poll, changed, enough)
        except Exception:  # ``_collect`` begins anew, and reports an error that persists
            self._collectors.pop(number, None)
        finally:
            self._watch.seek("next round", None)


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
