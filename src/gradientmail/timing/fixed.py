"""A fixed period: rounds are due at the steps of the run's schedule."""

import math
from dataclasses import dataclass
from typing import override

from gradientmail.exchange.records import Period
from gradientmail.timing import waits
from gradientmail.timing.period import ROUND_POLLS
from gradientmail.timing.policy import RoundPlan, RoundReview, SinceSnapshot, TimingPolicy

DELAYS_A_PERIOD = 2
"""A period of the warmup lasts at least this multiple of the steps from a snapshot to its commit,
since a learner loses a part of those."""


def steps_for_polls(poll_interval: float, step_seconds: float | None) -> float:
    """The steps that pass during a round's fewest polls; infinity without a step time."""
    return ROUND_POLLS * poll_interval / step_seconds if step_seconds else math.inf


@dataclass(frozen=True)
class FixedPolicy(TimingPolicy):
    """Follows the schedule. Only the short gaps of its warmup give way to polls and links."""

    awaits_slow_links: bool
    """Whether a round stays open beyond its grace for a learner whose transfers are slow."""

    weighs_costs = False
    stretch = waits.STRETCH
    drops_silent_learners = False  # older versions report no missed round in such a run

    @override
    def gap_seconds(self, period: Period, round_number: int) -> float:
        return 0.0

    @override
    def least_gap(self, round_number: int, since: SinceSnapshot) -> float:
        for_polls = steps_for_polls(since.poll_interval, since.step_seconds)
        for_commits = DELAYS_A_PERIOD * since.commit_delay / self.schedule.fragments
        return max(for_polls, for_commits)

    @override
    def steps_after_stop(self) -> int:
        return self.schedule.sync_every

    @override
    def expected_gap(self, round_number: int, period: Period | None, step_seconds: float) -> int:
        # The full gap counts even in the warmup: a slow learner may finish no step in a short one.
        return self.schedule.gap(round_number, math.inf)

    @override
    def plan(self, review: RoundReview) -> RoundPlan:
        largest_delta = self.traffic.largest * self.traffic.deltas
        slow_links = tuple(
            learner
            for learner in review.counted
            if waits.is_link_slow(review.durations, review.reports[learner], largest_delta)
        )
        return RoundPlan(
            step=self.schedule.due_step(review.round),
            step_seconds=review.step_seconds,
            awaited=slow_links if self.awaits_slow_links else (),
        )
