"""An adaptive sync interval (period): each round's record states it in seconds, not in steps.

A fine-tuning job's interval may have fewer steps than there are fragments, so several rounds may
share a step. Fewer fragments would need more memory, and are chosen before any step is timed.
"""

import math
from dataclasses import dataclass
from statistics import median_low
from typing import override

from gradientmail.core.exchange.node_ids import is_merger
from gradientmail.core.syncer.waits import LONGEST_SECONDS
from gradientmail.features.timing.controller import capacity_of
from gradientmail.features.timing.fields import Period
from gradientmail.features.timing.period import BY_SIZE, STEADY, Limit, approach
from gradientmail.features.timing.policy import NextRounds, RoundReview, SinceSnapshot, TimingPolicy

CATCHING_UP = 1.5
"""A learner that has missed a round needs this multiple of the usual download time per period.

The headroom lets it download commits faster than they are created, and so catch up.
"""
STEPS_AFTER_STOP = 100
"""A period may be very short, so a loop gets this many steps to notice that the run has stopped."""
FIRST_LOOK_STEPS = 16
"""After a snapshot, a learner checks the clock again within this many steps."""


@dataclass(frozen=True)
class AdaptivePolicy(TimingPolicy):
    """Spaces rounds by the clock, with a sync interval that follows the nodes' measured speeds.

    The aggregator computes that interval with ``period.choose``, and writes it into each record.
    """

    delta_bytes: tuple[int, ...]
    """The size of each fragment's delta."""

    weighs_costs = True
    stretch = math.inf
    drops_silent_learners = True

    @override
    def gap_seconds(self, period: Period, round_number: int) -> float:
        """Return the seconds since the previous round, which that round's fragment needs.

        If several rounds are published in one step (a *burst*), return the time between bursts.
        """
        if period.bursts:
            return max(period.even, period.sized) / period.bursts
        share = self.delta_bytes[self.schedule.fragment(round_number - 1)] / self.traffic.deltas
        return max(period.even / self.schedule.fragments, period.sized * share)

    @override
    def least_gap(self, round_number: int, since: SinceSnapshot) -> float:
        seconds_left = since.began + self.gap_seconds(since.period, round_number) - since.now
        if seconds_left <= since.step_seconds / 2:
            return 0
        steps_left = seconds_left / since.step_seconds if since.step_seconds else 1
        # The learner checks again after these steps. At most, they about double the steps since the
        # snapshot, since steps that come in bursts seem faster than they are.
        return since.steps + round(min(steps_left, since.steps + FIRST_LOOK_STEPS))

    @override
    def steps_after_stop(self) -> int:
        return max(self.schedule.sync_every, STEPS_AFTER_STOP)

    @override
    def expected_gap(self, round_number: int, period: Period | None, step_seconds: float) -> int:
        if period is None or not step_seconds:
            return self.schedule.gap(round_number)
        steps = self.gap_seconds(period, round_number + 1) / step_seconds
        return self.schedule.gap(round_number, steps)

    @override
    def next_rounds(self, review: RoundReview) -> NextRounds:
        steps = review.steps_before + _steps_in_round(review)
        ahead = max(self.schedule.due_step(review.round) - steps, 0)
        return NextRounds(
            step=steps + ahead,
            step_seconds=review.step_seconds,
            awaited=tuple(learner for learner in review.counted if learner not in review.accepted),
            period=self._period(review, ahead),
        )

    def _period(self, review: RoundReview, ahead: int) -> Period:
        floor = review.choice.floor
        fragments = self.traffic.fragments
        limits = [*review.choice.closing, *_learners_limits(review)]
        longest = max(limits, key=lambda limit: limit.seconds)
        binding = longest if longest.seconds > STEADY * floor.seconds else floor
        delay = review.choice.delay
        # Name the delay as the cause only if it clearly exceeds its largest component.
        if delay.seconds > STEADY * binding.seconds:
            binding = delay
        limits.append(delay)
        if self.schedule.is_open:  # otherwise the learners already know the minimum period
            limits.append(floor)
        even = max(limit.seconds for limit in limits if limit.cause not in BY_SIZE)
        sized = max(limit.seconds for limit in limits if limit.cause in BY_SIZE)
        even = min(even, LONGEST_SECONDS)
        sized = min(sized, LONGEST_SECONDS)
        longest_round = max(even / fragments, sized * self.traffic.largest)

        old = review.previous.period if review.previous else None
        if old is not None and review.round > fragments:
            # A component below the old period is not the bottleneck, so it may grow to that period
            # at once.
            old_seconds = max(old.even, old.sized, floor.seconds)
            even = approach(max(old.even, min(even, old_seconds)), even, fragments)
            sized = approach(max(old.sized, min(sized, old_seconds)), sized, fragments)
        return Period(
            even=even,
            sized=sized,
            wait=2 * longest_round,
            cause=binding.cause,
            node=binding.node,
            too_slow=review.too_slow,
            merger_halves=_would_merger_halve(review),
            bursts=self._bursts(review, max(even, sized)),
            ahead=ahead,
            least_step=review.choice.least_step,
        )

    def _bursts(self, review: RoundReview, seconds: float) -> int:
        """Return the slowest learner's steps per period if fewer than the rounds, otherwise 0.

        The aggregator decides this for all learners, since a round waits for its last snapshot.
        """
        step = max(capacity_of(review.reports[learner]).step for learner in review.choice.counted)
        if not self.schedule.is_open or seconds >= (self.traffic.fragments - 0.5) * step:
            return 0
        return max(round(seconds / step), self.traffic.fewest_bursts)


def _steps_in_round(review: RoundReview) -> int:
    """The median steps since the previous round, of the learners that are in both rounds."""
    earlier = review.previous.participants if review.previous else ()
    steps = [
        review.accepted[participant.learner].local_step - participant.local_step
        for participant in earlier
        if participant.learner in review.accepted
    ]
    return max(median_low(steps), 0) if steps else 0


def _learners_limits(review: RoundReview) -> list[Limit]:
    """Return the counted learners' lower bounds on the period, with headroom for catching up."""
    catching_up = [
        limit._replace(seconds=CATCHING_UP * limit.seconds)
        for limit in review.choice.learning
        if limit.cause == "downlink" and limit.node not in review.accepted
    ]
    return [*review.choice.learning, *catching_up]


def _would_merger_halve(review: RoundReview) -> bool:
    """Whether a dedicated aggregator (merger) would make the period at most half as long."""
    if is_merger(review.aggregator):
        return False
    merging = (
        "arithmetic",
        review.aggregator,
    )  # the aggregator's reported compute time includes merging
    others = [limit for limit in _learners_limits(review) if (limit.cause, limit.node) != merging]
    return max(review.choice.closing).seconds >= 2 * max(review.choice.floor, *others).seconds
