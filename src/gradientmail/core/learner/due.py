"""Decides for which round a node takes its next snapshot, and at which step."""

import math
from collections.abc import Callable
from dataclasses import dataclass

from gradientmail.core.algorithm.schedule import Schedule
from gradientmail.core.exchange.records import Period, RoundRecord
from gradientmail.features.timing.period import ROUND_POLLS
from gradientmail.features.timing.policy import SinceSnapshot, TimingPolicy

NEVER = math.inf
CATCH_UP = 0.2
"""A learner that is behind schedule shortens the time between its snapshots by this fraction."""
DELAY_DECAY = 0.3
"""The weight of the newest commit in the moving average of the steps from snapshot to commit."""


@dataclass(frozen=True, slots=True)
class PublishCounters:
    """The round and step counters from which a node decides when its next snapshot is due."""

    rounds_seen: int
    last_published: int
    published_at: int
    """``local_step`` at the last publish."""
    overwritten_at: tuple[int, ...]
    """By fragment, ``local_step`` when it was last overwritten."""


def next_round(counters: PublishCounters) -> int:
    """The next round this learner can publish."""
    return max(counters.last_published, counters.rounds_seen) + 1


def publishable(last_published: int, rounds_seen: int, in_flight: int) -> int | None:
    """The round that a learner publishes next; None if a commit must arrive first."""
    round_number = max(last_published, rounds_seen) + 1
    return round_number if round_number <= rounds_seen + in_flight else None


class SnapshotTimer:
    """Times a node's snapshots and commits, and asks the ``TimingPolicy`` how to space rounds."""

    def __init__(
        self, policy: TimingPolicy, poll_interval: float, now: Callable[[], float]
    ) -> None:
        self._policy = policy
        self._poll_interval = poll_interval
        self._now = now
        self._fragments = policy.schedule.fragments
        self._period = Period(
            even=ROUND_POLLS * poll_interval * self._fragments, sized=0.0, wait=0.0
        )
        self._commit_delay = 0.0
        self._planned_at = now()
        """When the last snapshot was due, but at most half a period before it was taken."""
        self._published_at = self._planned_at
        """The time from which the next gap counts."""

    def published(self, round_number: int, step_seconds: float) -> None:
        """Record that the snapshot for a round was taken.

        Intervals count from the planned times, so that errors from rounding to whole steps do not
        accumulate. If bandwidth or compute time determines the period, later intervals also shrink
        to make up for a delay, such as the upload of a full version. The period has headroom for
        that.
        """
        if self.shares_step(round_number):
            return
        now = self._now()
        period = self._period
        gap = self._policy.gap_seconds(period, round_number)
        planned = self._planned_at + gap
        rounding = step_seconds / 2
        is_early = now < planned - rounding
        stays_late = now > planned + rounding and period.sized <= period.even
        if is_early or stays_late or period.bursts:
            planned = now
        self._planned_at = max(planned, now - max(rounding, period.sized / 2))
        self._published_at = max(planned, now - max(rounding, CATCH_UP * gap))

    def aligned(self, record: RoundRecord, delay: int | None) -> None:
        """Note a commit that came ``delay`` steps after its snapshot; None without a snapshot."""
        self._period = record.period or self._period
        if delay is not None:
            self._commit_delay += DELAY_DECAY * (delay - self._commit_delay)

    def shares_step(self, round_number: int) -> bool:
        """Whether the round is published in the same step as the previous round."""
        return self._period.shares_step(round_number, self._fragments)

    def least_gap(self, round_number: int, steps: int, step_seconds: float) -> float:
        """Return the minimum steps from the last snapshot to this round; ``steps`` have passed."""
        since = SinceSnapshot(
            steps=steps,
            began=self._published_at,
            now=self._now(),
            step_seconds=step_seconds,
            poll_interval=self._poll_interval,
            commit_delay=self._commit_delay,
            period=self._period,
        )
        return self._policy.least_gap(round_number, since)


def held_back_until(
    counters: PublishCounters, policy: TimingPolicy, stop_round: int | None
) -> float:
    """The first step at which the next round may be published, given a request to stop.

    The round after the ``stop_round`` is due a period after that commit. So all nodes that leave
    within those steps end with the same model. A node that stays longer resumes the exchange.
    """
    if stop_round is None or next_round(counters) != stop_round + 1:
        return 0
    if counters.rounds_seen < stop_round:
        return NEVER
    applied_at = counters.overwritten_at[policy.schedule.fragment(stop_round)]
    return applied_at + policy.steps_after_stop()


def due_at(
    counters: PublishCounters,
    schedule: Schedule,
    in_flight: int,
    *,
    closing: bool,
    least: float = 0.0,
) -> float:
    """The local step at which the next round is due; infinity if a commit must arrive first.

    ``closing`` means that the round is about to close without this learner, or shares a step with
    the one before. It is then due as soon as its fragment has been trained for one step. ``least``
    is the shortest gap between rounds that this learner can use (``Schedule.gap``).
    """
    most = min(in_flight, schedule.fragments)
    round_number = publishable(counters.last_published, counters.rounds_seen, most)
    if round_number is None:
        return NEVER
    trained = counters.overwritten_at[schedule.fragment(round_number)] + 1
    if closing:
        return trained
    return max(counters.published_at + schedule.gap(round_number, least), trained)


def enough_others(quorum_size: int, live: int) -> int:
    """A round counts as about to close once this many other learners have published it."""
    return max(min(quorum_size, live) - 1, 1)
