"""Waits for a round's snapshots: first for a quorum, then a grace period for stragglers.

``waits.py`` has the formulas for how long it waits.
"""

from collections.abc import Callable
from enum import Enum, auto
from typing import NamedTuple

from gradientmail.core.syncer import waits
from gradientmail.core.syncer.aggregation.collector import Collector
from gradientmail.core.syncer.aggregation.flushed import FlushedLearners
from gradientmail.core.syncer.context import Context
from gradientmail.core.syncer.facts import QuorumLacking
from gradientmail.utils.clock import Flag, wait_any, wait_or_sleep
from gradientmail.utils.daemon_calls import all_ended


class QuorumFacts(NamedTuple):
    """The inputs of ``decide``: what the aggregator knows about a round's snapshots."""

    accepted: int
    """The number of snapshots that can be merged."""
    quorum_size: int
    have_all_reported: bool
    """Whether each live learner's snapshot was accepted or rejected."""
    needs_last_commit: bool
    """Whether the round before is still open, and a learner may need its commit to publish."""
    is_sending_finals: bool
    """Whether this node is still uploading its own final deltas."""
    grace_left: float | None
    """The seconds until the grace period ends; None if it has not begun."""


class QuorumState(Enum):
    """What the aggregator still waits for before it merges a round; ``CLOSE`` means nothing."""

    AWAIT_COMMIT = auto()
    LACK_QUORUM = auto()
    AWAIT_FINALS = auto()
    BEGIN_GRACE = auto()
    GRACE = auto()
    CLOSE = auto()


def decide(facts: QuorumFacts) -> QuorumState:
    """Return the round's state. A quorum is ``quorum_size``, or 1 once all have reported."""
    has_quorum = facts.accepted >= (1 if facts.have_all_reported else facts.quorum_size)
    if facts.needs_last_commit:
        return QuorumState.AWAIT_COMMIT
    if not has_quorum:
        return QuorumState.LACK_QUORUM
    if facts.is_sending_finals:
        return QuorumState.AWAIT_FINALS
    if facts.grace_left is None:
        return QuorumState.BEGIN_GRACE
    return QuorumState.GRACE if facts.grace_left > 1e-9 else QuorumState.CLOSE


class Waited(NamedTuple):
    """The seconds for which a round was open before its quorum, and after it."""

    quorum_seconds: float
    grace_seconds: float


class SnapshotWaiter:
    """Collects a round's snapshots until it has a quorum and the grace period has ended.

    It gathers the facts for ``decide``, and acts on the result. Used by the aggregator, on the
    background thread.
    """

    def __init__(
        self,
        context: Context,
        *,
        expected: Callable[[set[str]], set[str]],
        stopping: Flag,
        first_round: int,
    ) -> None:
        """``first_round`` is the round that was open when this node joined.

        ``expected`` returns those of the given learners that are worth waiting for.
        """
        self._context = context
        self._poller = context.poller
        self._expected = expected
        self._stopping = stopping
        self._first_round = first_round
        self._finals_sent = context.own_deltas.finals_sent
        self._quorum_size = context.run.algorithm.quorum_size
        self._flushed = FlushedLearners(context.poller)

    async def collect(self, collector: Collector) -> Waited | None:
        """Collect until the round can close; None if it is already committed or this node stops."""
        poller = self._poller
        clock = self._context.clock
        began = clock.now()
        quorum_at = began
        is_in_grace = False
        while (
            not (self._stopping.is_set() or poller.stands_by)
            and poller.next_round <= collector.round
        ):
            changed = poller.changed.next
            if await collector.take_new():
                continue
            now = clock.now()
            facts = self._facts(collector, quorum_at if is_in_grace else None, now)
            match decide(facts):
                # a learner that waits for that commit must not run out of time
                case QuorumState.AWAIT_COMMIT:
                    await wait_any(changed, self._stopping)
                    began = clock.now()
                    is_in_grace = False
                case QuorumState.LACK_QUORUM:
                    if facts.have_all_reported:
                        poller.snapshots.forget_others(collector.round)
                    self._report_missing_quorum(collector)
                    is_in_grace = False
                    await wait_or_sleep(clock, poller.until_late, changed, self._stopping)
                case QuorumState.AWAIT_FINALS:
                    await wait_any(changed, self._finals_sent, self._stopping)
                case QuorumState.BEGIN_GRACE:
                    quorum_at = now
                    is_in_grace = True
                    await self._find_unseen_learners(collector)
                case QuorumState.GRACE:
                    await wait_or_sleep(clock, facts.grace_left or 0.0, changed, self._stopping)
                case QuorumState.CLOSE:
                    if not facts.have_all_reported:  # a poll requests only some of the snapshots
                        await poller.snapshots.ask_for_all(collector.round)
                        await collector.take_new()
                    return Waited(quorum_at - began, now - quorum_at)
        return None

    def _facts(self, collector: Collector, quorum_at: float | None, now: float) -> QuorumFacts:
        is_ahead = self._poller.next_round < collector.round
        return QuorumFacts(
            accepted=len(collector.accepted),
            quorum_size=self._quorum_size,
            have_all_reported=self._training(collector) <= collector.reported,
            needs_last_commit=is_ahead
            and (self._is_new(collector.round) or bool(self._missing(collector))),
            is_sending_finals=not self._finals_sent.is_set(),
            grace_left=None if quorum_at is None else quorum_at + self._grace(collector) - now,
        )

    def _report_missing_quorum(self, collector: Collector) -> None:
        durations = self._context.measurements.slowest(waits.mean_step(collector.accepted.values()))
        live = self._poller.roster.live
        accepted = collector.accepted.keys()
        rejected = collector.rejected.keys()
        fact = QuorumLacking(
            collector.round, accepted, rejected, live, durations.gap * durations.step
        )
        self._context.observe(fact)

    async def _find_unseen_learners(self, collector: Collector) -> None:
        """Before closing, find other snapshots of the round, and learners that have just joined."""
        poller = self._poller
        round_number = collector.round
        if len(collector.accepted) < self._quorum_size or self._is_new(round_number):
            await poller.list_snapshots(round_number)
            await poller.refresh_leases()
        elif self._were_all_in_time():
            await poller.look_for_newcomers()
        else:  # the listing finds the snapshots of learners that are late, or have left
            await all_ended((poller.list_snapshots(round_number), poller.look_for_newcomers()))

    def _were_all_in_time(self) -> bool:
        """Whether the last round has merged all live learners, and none that has left since."""
        latest = self._poller.commit_log.latest
        merged = {part.learner for part in latest.participants} if latest else set[str]()
        return self._poller.roster.live == merged

    def _is_new(self, round_number: int) -> bool:
        """Whether this node has seen too few rounds to know the run's timing."""
        return round_number - self._first_round < waits.FIRST_ROUNDS

    def _training(self, collector: Collector) -> set[str]:
        """Return the live learners that have steps left to send for the round's fragment."""
        flushed = self._flushed.before(collector.round, collector.fragment.index)
        return set(self._poller.roster.live - flushed)

    def _missing(self, collector: Collector) -> set[str]:
        """Return the learners that are worth waiting for and have not reported."""
        return self._expected(self._training(collector) - collector.reported)

    def _grace(self, collector: Collector) -> float:
        round_number = collector.round
        options = self._context.run.algorithm
        accepted = collector.accepted
        is_new = self._is_new(round_number)
        history = self._poller.commit_log.history
        last = [history[past] for past in (round_number - 1, round_number - 2) if past in history]
        # With these two options, merging every step matters more than speed.
        merges_every_step = options.flush_on_close and options.overlap_steps == 0
        return waits.stays_open(
            self._context.measurements.durations(
                waits.mean_step(accepted.values()) if is_new else None
            ),
            self._missing(collector),
            last,
            is_new=is_new,
            is_ending=merges_every_step or any(snapshot.final for snapshot in accepted.values()),
        )
