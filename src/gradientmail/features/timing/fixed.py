"""A fixed sync interval (period): rounds are due at the steps of the run's ``Schedule``."""

import math
from dataclasses import dataclass
from typing import override

from gradientmail.core.syncer.waits import RoundDurations, grace
from gradientmail.features.timing.fields import Period, TimedSnapshot
from gradientmail.features.timing.period import ROUND_POLLS
from gradientmail.features.timing.policy import (
    STRETCH,
    NextRounds,
    RoundReview,
    SinceSnapshot,
    TimingPolicy,
)

DELAYS_A_PERIOD = 2
"""During warmup, a period lasts at least this multiple of the commit delay.

That delay is the steps from a snapshot to its commit. A learner loses part of that work.
"""


def steps_for_polls(poll_interval: float, step_seconds: float | None) -> float:
    """Return the steps that ``ROUND_POLLS`` polls take; infinity if the step time is unknown."""
    return ROUND_POLLS * poll_interval / step_seconds if step_seconds else math.inf


@dataclass(frozen=True)
class FixedPolicy(TimingPolicy):
    """Spaces rounds by step counts, for a run with a fixed sync interval.

    During ``sync_warmup``, it spaces them further apart if polls or transfers need more time.
    """

    awaits_slow_links: bool
    """Whether a round stays open beyond its grace for a learner whose transfers are slow."""

    weighs_costs = False
    stretch = STRETCH
    # the published implementation reports no missed rounds in a run with a fixed period
    drops_silent_learners = False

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
        # Use the full gap even during warmup: a slow learner may not finish a step in a short one.
        return self.schedule.gap(round_number, math.inf)

    @override
    def next_rounds(self, review: RoundReview) -> NextRounds:
        largest_delta = self.traffic.largest * self.traffic.deltas
        slow_links = tuple(
            learner
            for learner in review.counted
            if is_link_slow(review.durations, review.reports[learner], largest_delta)
        )
        return NextRounds(
            step=self.schedule.due_step(review.round),
            step_seconds=review.step_seconds,
            awaited=slow_links if self.awaits_slow_links else (),
        )


def is_link_slow(durations: RoundDurations, report: TimedSnapshot, delta_bytes: float) -> bool:
    """Whether the usual grace may be too short for a learner, because of its transfers."""
    upload = report.upload_seconds or delta_bytes / (report.uplink or math.inf)
    seconds = max(upload, delta_bytes / (report.downlink or math.inf))
    return seconds > max(report.step_seconds or 0.0, grace(durations, patient=False) / 2)
