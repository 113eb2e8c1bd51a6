"""Decides at each commit which nodes the next round waits for, and the sync interval (period).

``period.choose`` implements the rule. A fixed sync interval is only its lower bound: for a slow
link, such a run's rounds may last up to ``waits.STRETCH`` times as long. A node that misses a round
still writes its snapshot's record, so that the aggregator learns how much time that node needs.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping

from gradientmail.core.exchange.node_ids import is_merger
from gradientmail.core.syncer.waits import LONGEST_SECONDS, RoundDurations, mean_step
from gradientmail.features.timing import period
from gradientmail.features.timing.fields import TimedRound, TimedSnapshot
from gradientmail.features.timing.period import Capacity
from gradientmail.features.timing.policy import NextRounds, RoundReview, TimingPolicy

MISSES = 2
"""A learner that is silent for this many rounds is no longer awaited. The period still allows for
its link, or it could never catch up."""


def capacity_of(record: TimedSnapshot) -> Capacity:
    """Return the speeds that a snapshot reports. An unmeasured downlink equals the uplink."""
    return Capacity(
        uplink=record.uplink or math.inf,
        downlink=record.downlink or record.uplink or math.inf,
        poll=record.poll_seconds or 0.0,
        step=min(record.step_seconds or 0.0, LONGEST_SECONDS),
        overhead=record.copy_seconds or 0.0,
        arithmetic=record.work_seconds or 0.0,
        samples=record.tokens / record.steps,
    )


class PeriodController:
    """The aggregator's choice of the sync interval (period), and of the nodes that rounds wait for.

    It decides at each commit, from the speeds that each live node has last reported in a snapshot.
    """

    def __init__(
        self, policy: TimingPolicy, aggregator: str, last: TimedRound | None, *, is_billed: bool
    ) -> None:
        """``last`` is the newest record before this aggregator's term.

        ``is_billed`` says whether the aggregator's own traffic costs money. Each learner reports
        the same for its traffic.
        """
        self._policy = policy
        self._aggregator = aggregator
        self._is_billed = is_billed
        self._reports: dict[str, TimedSnapshot] = {}
        self._misses = Counter[str]()
        """For each live learner, the number of consecutive rounds without a report from it."""
        self._too_slow = set(last.period.too_slow if last and last.period else ())

    def expected(self, missing: Iterable[str]) -> set[str]:
        """The ``missing`` learners that a round still waits for."""
        counted = set(missing) - self._too_slow
        return self._without_silent(counted) if self._policy.drops_silent_learners else counted

    def next_rounds(
        self,
        previous: TimedRound | None,
        *,
        accepted: Mapping[str, TimedSnapshot],
        late: Iterable[TimedSnapshot],
        live: Collection[str],
        own_capacity: Capacity,
        durations: RoundDurations,
        samples_left: float,
    ) -> NextRounds:
        """Time the rounds after ``previous``. ``late`` snapshots have missed their rounds."""
        policy = self._policy
        heard = {snapshot.learner: snapshot for snapshot in late if snapshot.learner in live}
        heard.update(accepted)
        self._note_reports(heard, live)
        active = self._without_silent(self._reports)
        steps_before = _real_steps(previous)
        trains = not is_merger(self._aggregator)
        choice = period.choose(
            policy.traffic,
            {learner: capacity_of(report) for learner, report in self._reports.items()},
            period.limits(
                policy.traffic, own_capacity, self._aggregator, trains=trains, merges=len(active)
            ),
            shortest=self._shortest(),
            stretch=policy.stretch,
            steps=steps_before,
            samples_left=samples_left,
            is_billed=self._is_billed or any(report.billed for report in self._reports.values()),
            sums=policy.sums,
            out=self._too_slow,
        )
        self._too_slow = self._reports.keys() - choice.counted
        on_time = [accepted[learner] for learner in accepted if learner in choice.counted]
        review = RoundReview(
            round=previous.round + 1 if previous else 0,
            previous=previous,
            aggregator=self._aggregator,
            steps_before=steps_before,
            accepted=accepted,
            reports=self._reports,
            choice=choice,
            counted=tuple(sorted(active & choice.counted)),
            too_slow=tuple(sorted(self._too_slow)),
            step_seconds=mean_step(on_time or heard.values()),
            durations=durations,
        )
        return policy.next_rounds(review)

    def _note_reports(self, heard: Mapping[str, TimedSnapshot], live: Collection[str]) -> None:
        self._reports = {
            learner: report for learner, report in self._reports.items() if learner in live
        }
        self._reports.update(heard)
        silent = (learner for learner in live if learner not in heard)
        self._misses = Counter({learner: self._misses[learner] + 1 for learner in silent})

    def _without_silent(self, learners: Iterable[str]) -> set[str]:
        return {learner for learner in learners if self._misses[learner] <= MISSES}

    def _shortest(self) -> int | None:
        """Return the minimum period in steps, for ``period.choose``.

        An open period has a minimum only while some learner cannot keep up. If a learner's step
        takes longer than a period, commits overwrite every fragment before it is published. The
        learner would contribute nothing, and could not even report its speed.
        """
        schedule = self._policy.schedule
        is_silent = max(self._misses.values(), default=0) > schedule.fragments
        all_keep_up = not (is_silent or self._too_slow)
        return None if schedule.is_open and all_keep_up else schedule.sync_every


def _real_steps(record: TimedRound | None) -> int:
    """The steps that the run had made at a round. The record's ``step`` may be ahead of them."""
    if record is None:
        return 0
    return max(record.step - record.period.ahead, 0) if record.period else record.step
