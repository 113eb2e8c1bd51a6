"""Spaces a node's snapshots by what it has measured, and by the period in the last commit."""

from collections.abc import Callable

from gradientmail.core.exchange.records import Fields
from gradientmail.core.learner.due import SnapshotTimer
from gradientmail.core.learner.hooks import Loaded, Taken
from gradientmail.features.timing.fields import Period, TimedRound
from gradientmail.features.timing.period import ROUND_POLLS
from gradientmail.features.timing.policy import SinceSnapshot, TimingPolicy

CATCH_UP = 0.2
"""A learner that is behind schedule shortens the time between its snapshots by this fraction."""
DELAY_DECAY = 0.3
"""The weight of the newest commit in the moving average of the steps from snapshot to commit."""


class PeriodTimer(SnapshotTimer):
    """Times a node's snapshots and commits, and asks the ``TimingPolicy`` how to space rounds."""

    def __init__(
        self, policy: TimingPolicy, poll_interval: float, now: Callable[[], float]
    ) -> None:
        super().__init__(policy.schedule)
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

    def note_snapshot(self, taken: Taken) -> Fields:
        """Plan the next snapshot from this one. It adds no fields to the record.

        Intervals count from the planned times, so that errors from rounding to whole steps do not
        accumulate. If bandwidth or compute time determines the period, later intervals also shrink
        to make up for a delay, such as the upload of a full version. The period has headroom for
        that.
        """
        if self.shares_step(taken.round):
            return {}
        now = taken.began
        period = self._period
        gap = self._policy.gap_seconds(period, taken.round)
        planned = self._planned_at + gap
        rounding = taken.step_seconds / 2
        is_early = now < planned - rounding
        stays_late = now > planned + rounding and period.sized <= period.even
        if is_early or stays_late or period.bursts:
            planned = now
        self._planned_at = max(planned, now - max(rounding, period.sized / 2))
        self._published_at = max(planned, now - max(rounding, CATCH_UP * gap))
        return {}

    def note_commit(self, loaded: Loaded) -> None:
        """Adopt the commit's period, and measure the steps from a snapshot to its commit."""
        self._period = TimedRound.of(loaded.record).period or self._period
        if loaded.delay is not None:
            self._commit_delay += DELAY_DECAY * (loaded.delay - self._commit_delay)

    def shares_step(self, round_number: int) -> bool:
        """Whether the round is published in the same step as the previous round."""
        return self._period.shares_step(round_number, self._fragments)

    def gap(self, round_number: int, steps: int, step_seconds: float) -> int:
        """Return the steps from the last snapshot to this round; ``steps`` have passed."""
        since = SinceSnapshot(
            steps=steps,
            began=self._published_at,
            now=self._now(),
            step_seconds=step_seconds,
            poll_interval=self._poll_interval,
            commit_delay=self._commit_delay,
            period=self._period,
        )
        return self._policy.schedule.gap(round_number, self._policy.least_gap(round_number, since))
