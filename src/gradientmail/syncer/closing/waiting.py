"""Waits for a round's snapshots: until it has its quorum, and then for the grace.

``PeriodController`` says which learners are worth waiting for, and ``timing.waits`` for how long.
"""

from gradientmail.clock import Flag, wait_any, wait_or_sleep
from gradientmail.runtime.daemon_calls import all_ended
from gradientmail.syncer.closing.collecting import Collector
from gradientmail.syncer.closing.full_versions import FullVersionUploader
from gradientmail.syncer.context import Context
from gradientmail.syncer.facts import QuorumLacking
from gradientmail.timing import waits
from gradientmail.timing.controller import PeriodController, mean_step


def may_close(accepted: int, quorum_size: int, *, everyone: bool) -> bool:
    """Whether a round has its quorum, or has one snapshot and every live learner has reported."""
    return accepted >= quorum_size or (everyone and accepted >= 1)


class SnapshotWaiter:
    """Decides when the rounds of one term may close. Used on the loop's thread."""

    def __init__(
        self,
        context: Context,
        controller: PeriodController,
        full_versions: FullVersionUploader,
        *,
        finals_sent: Flag,
        stopping: Flag,
        first_round: int,
    ) -> None:
        """``first_round`` was open when this node joined."""
        self._context = context
        self._watch = context.watch
        self._controller = controller
        self._full_versions = full_versions
        self._stopping = stopping
        self._first_round = first_round
        self._finals_sent = finals_sent
        self._quorum_size = context.run.algorithm.quorum_size

    async def collect(self, collector: Collector) -> tuple[float, float] | None:
        """Collect until the round may close. Return the seconds before and after its quorum."""
        watch = self._watch
        round_number = collector.round
        began = self._context.clock.now()
        quorum_at = None
        while (
            not (self._stopping.is_set() or watch.roster.is_out)
            and watch.next_round <= round_number
        ):
            changed = watch.changed.next
            if await collector.take_new():
                continue
            own = collector.accepted.get(self._context.learner)
            if own is not None and own.final:
                self._full_versions.cancel()  # it would share the uplink with the last commits
            everyone = watch.roster.live <= collector.reported
            now = self._context.clock.now()
            if watch.next_round < round_number and (
                self._is_new(round_number) or self._missing(collector)
            ):
                # A learner may need the commit that is under way, so no time counts against it.
                await wait_any(changed, self._stopping)
                began = self._context.clock.now()
                quorum_at = None
                continue
            if not may_close(len(collector.accepted), self._quorum_size, everyone=everyone):
                if everyone:
                    watch.snapshots.forget_others(round_number)
                self._tell_what_lacks(collector)
                quorum_at = None
                pause = watch.poll
            elif not self._finals_sent.is_set():
                self._full_versions.cancel()  # it would share the uplink with the final deltas
                await wait_any(changed, self._finals_sent, self._stopping)
                continue
            elif quorum_at is None:
                quorum_at = now
                await self._look_around(collector)
                continue
            else:
                pause = quorum_at + self._grace(collector) - now
                if pause <= 1e-9:
                    await self._finish(collector, everyone=everyone)
                    return quorum_at - began, now - quorum_at
            await wait_or_sleep(self._context.clock, pause, changed, self._stopping)
        return None

    async def _finish(self, collector: Collector, *, everyone: bool) -> None:
        """Take the last snapshots in, unless ``everyone`` has reported, and end the collection."""
        if not everyone:  # a poll requests only some of the snapshots
            await self._watch.snapshots.ask_for_all(collector.round)
            await collector.take_new()
        await collector.settle()

    def _tell_what_lacks(self, collector: Collector) -> None:
        durations = self._context.measurements.slowest(mean_step(collector.accepted.values()))
        live = self._watch.roster.live
        accepted = collector.accepted.keys()
        rejected = collector.rejected.keys()
        fact = QuorumLacking(
            collector.round, accepted, rejected, live, durations.gap * durations.step
        )
        self._context.observe(fact)

    async def _look_around(self, collector: Collector) -> None:
        """Before closing, find other snapshots of the round, and learners that have just joined."""
        watch = self._watch
        round_number = collector.round
        if len(collector.accepted) < self._quorum_size or self._is_new(round_number):
            await watch.list_snapshots(round_number)
            await watch.refresh_leases()
        else:
            await all_ended((watch.list_snapshots(round_number), watch.look_for_newcomers()))

    def _is_new(self, round_number: int) -> bool:
        """Whether this node has seen too few rounds to know the run's timing."""
        return round_number - self._first_round < waits.FIRST_ROUNDS

    def _missing(self, collector: Collector) -> set[str]:
        """The learners that count, and have not reported."""
        return self._controller.expected(self._watch.roster.live - collector.reported)

    def _grace(self, collector: Collector) -> float:
        round_number = collector.round
        options = self._context.run.algorithm
        accepted = collector.accepted
        is_new = self._is_new(round_number)
        history = self._watch.progress.history
        # With these two options, every step counts for more than time does.
        is_in_step = options.flush_on_close and options.overlap_steps == 0
        return waits.stays_open(
            self._context.measurements.durations(mean_step(accepted.values()) if is_new else None),
            self._missing(collector),
            [history[past] for past in (round_number - 1, round_number - 2) if past in history],
            is_new=is_new,
            is_ending=is_in_step or any(snapshot.final for snapshot in accepted.values()),
        )
