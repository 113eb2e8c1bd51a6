"""The interface that fixed and adaptive sync intervals (periods) implement, and its data types.

A policy is stateless, so both threads of a node use the same one. Times are in seconds.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import ClassVar, NamedTuple, override

from gradientmail.algorithm.schedule import FlexibleSchedule
from gradientmail.core.exchange.records import RoundRecord
from gradientmail.core.syncer.waits import RoundDurations
from gradientmail.core.timing import Outlook, Timing
from gradientmail.features.timing.fields import Period, TimedRound, TimedSnapshot
from gradientmail.features.timing.period import PeriodChoice, Traffic

STRETCH = 4
"""For a learner with a slow link, a round stays open up to this multiple of its usual gap."""


class SinceSnapshot(NamedTuple):
    """What a node has measured since its last snapshot, to decide when the next one is due."""

    steps: int
    began: float
    """The time of that snapshot."""
    now: float
    step_seconds: float
    """The usual time of a step; 0 while it is unknown."""
    poll_interval: float
    commit_delay: float
    """The usual steps from a snapshot to its commit."""
    period: Period
    """The period in the newest commit that names one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundReview:
    """What the aggregator knows of the round it commits, for ``TimingPolicy.next_rounds``."""

    round: int
    previous: TimedRound | None
    aggregator: str
    steps_before: int
    """The steps that the run had really made at the previous round."""
    accepted: Mapping[str, TimedSnapshot]
    reports: Mapping[str, TimedSnapshot]
    """The newest snapshot of each live learner, whether it has reached its round or not."""
    choice: PeriodChoice
    counted: tuple[str, ...]
    """The learners that are worth waiting for, and have reported lately."""
    too_slow: tuple[str, ...]
    step_seconds: float | None
    durations: RoundDurations


class NextRounds(NamedTuple):
    """The timing in a record: when rounds are due, and which nodes the next one waits for."""

    step: int
    step_seconds: float | None
    awaited: tuple[str, ...]
    period: Period | None = None


@dataclass(frozen=True)
class TimingPolicy(Timing, ABC):
    """Decides how far apart a run's rounds are: by a fixed sync interval, or an adaptive one."""

    schedule: FlexibleSchedule
    traffic: Traffic
    sums: bool = field(default=False, kw_only=True)
    """Whether the run merges by ``Sum``, which needs fewer periods."""

    weighs_costs: ClassVar[bool]
    """Whether polls, overhead, arithmetic and prices can lengthen the period."""
    stretch: ClassVar[float]
    """No round waits for a learner that needs over this multiple of the fastest one's period."""
    drops_silent_learners: ClassVar[bool]
    """Whether rounds stop waiting for a live learner that has missed a few of them."""

    @override
    def outlook(self, latest: RoundRecord | None, *, step: float, poll: float) -> Outlook:
        if latest is None:
            return Outlook(self.expected_gap(0, None, step))
        record = TimedRound.of(latest)
        period = record.period
        gap = self.expected_gap(record.round + 1, period, step)
        awaited = set(record.awaited)
        if period is None:
            return Outlook(gap, awaited, STRETCH * gap * step if awaited else 0.0)
        awaited.update(part.learner for part in record.participants)
        return Outlook(gap, awaited, period.wait + 3 * poll + 2 * step, period.bursts > 0)

    @abstractmethod
    def gap_seconds(self, period: Period, round_number: int) -> float:
        """The time from the round before to this one; 0 if rounds go by steps."""

    @abstractmethod
    def least_gap(self, round_number: int, since: SinceSnapshot) -> float:
        """The fewest steps from a learner's last snapshot to its snapshot for this round."""

    @abstractmethod
    def steps_after_stop(self) -> int:
        """The steps for which a learner publishes nothing after a stopped run's last round."""

    @abstractmethod
    def expected_gap(self, round_number: int, period: Period | None, step_seconds: float) -> int:
        """The steps between rounds that the grace and the timeouts of this round allow for."""

    @abstractmethod
    def next_rounds(self, review: RoundReview) -> NextRounds:
        """Decide the timing that the aggregator writes into the round's record."""
