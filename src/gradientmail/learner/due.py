"""Decides which round a learner publishes next, and at which step."""

import math
from collections.abc import Callable
from dataclasses import dataclass

from gradientmail.algorithm.diloco import SYNC_EVERY
from gradientmail.algorithm.period import ROUND_POLLS
from gradientmail.algorithm.schedule import Schedule
from gradientmail.exchange.records import Period, RoundRecord
from gradientmail.run import Run

NEVER = math.inf
LATE_SHARE = 2
"""A period of the warmup lasts at least this multiple of the steps from a snapshot to its commit,
since a learner loses a part of those."""
LATE_DECAY = 0.3
"""The weight of the newest commit in the moving average of those steps."""


@dataclass(frozen=True, slots=True)
class Standing:
    """The counters from which a learner decides when to publish."""

    rounds_seen: int
    last_published: int
    published_at: int
    """``local_step`` at the last publish."""
    overwritten_at: tuple[int, ...]
    """By fragment, ``local_step`` when it was last overwritten."""


def next_round(standing: Standing) -> int:
    """The next round this learner can publish."""
    return max(standing.last_published, standing.rounds_seen) + 1


def publishable(last_published: int, rounds_seen: int, in_flight: int) -> int | None:
    """The round that a learner publishes next; None if a commit must arrive first."""
    number = max(last_published, rounds_seen) + 1
    return number if number <= rounds_seen + in_flight else None


def least_gap(poll_interval: float, step_seconds: float | None, late: float = 0.0) -> float:
    """The fewest steps of a round in the warmup. ``late`` is a commit's delay ÷ the fragments."""
    polls = ROUND_POLLS * poll_interval / step_seconds if step_seconds else NEVER
    return max(polls, LATE_SHARE * late)


class Spacing:
    """How far apart a learner's rounds must be, beyond what the schedule says."""

    def __init__(self, run: Run, poll_interval: float, now: Callable[[], float]) -> None:
        self._run, self._poll, self._now = run, poll_interval, now
        self._period = Period(ROUND_POLLS * poll_interval * len(run.fragments), 0.0, 0.0)
        self._late, self._since = 0.0, now()

    def published(self, number: int) -> None:
        """Note the snapshot for a round."""
        if not self.shares_step(number):
            self._since = self._now()

    def aligned(self, record: RoundRecord, late: int | None) -> None:
        """Note a commit that came ``late`` steps after its snapshot; None without a snapshot."""
        self._period = record.period or self._period
        self._late += 0.0 if late is None else LATE_DECAY * (late - self._late)

    def shares_step(self, number: int) -> bool:
        """Whether the round goes out in the same step as the one before."""
        return self._period.shares_step(number, len(self._run.fragments))

    def least_gap(self, number: int, made: int, step_seconds: float) -> float:
        """The fewest steps from the last snapshot to round ``number``, after ``made`` of them.

        An adaptive run goes by the clock, and the learner asks again after those steps. It looks
        about twice as far at most, since steps that come in bursts seem quicker than they are.
        """
        if not self._run.schedule.adaptive:
            return least_gap(self._poll, step_seconds, self._late / len(self._run.fragments))
        left = self._since + self._run.gap_seconds(self._period, number) - self._now()
        if left <= step_seconds / 2:
            return 0
        return made + round(min(left / (step_seconds or left), made + 16))


def held_back_until(standing: Standing, schedule: Schedule, stop_round: int | None) -> float:
    """The first step at which the next round may be published, given a request to stop.

    The round after the ``stop_round`` is due a period after that commit. So all nodes that leave
    within those steps end with the same model. A node that stays longer resumes the exchange.
    """
    if stop_round is None or next_round(standing) != stop_round + 1:
        return 0
    applied_at = standing.overwritten_at[schedule.fragment(stop_round)]
    steps = max(schedule.sync_every, SYNC_EVERY * schedule.adaptive)
    return NEVER if standing.rounds_seen < stop_round else applied_at + steps


def due_at(
    standing: Standing, schedule: Schedule, in_flight: int, *, closing: bool, least: float = 0.0
) -> float:
    """The local step at which the next round is due; infinity if a commit must arrive first.

    ``closing`` means that the round is about to close without this learner, or shares a step with
    the one before. It is then due as soon as its fragment has been trained for one step. ``least``
    is the shortest gap between rounds that this learner can use (``Schedule.gap``).
    """
    most = min(in_flight, schedule.fragments)
    if (number := publishable(standing.last_published, standing.rounds_seen, most)) is None:
        return NEVER
    trained = standing.overwritten_at[schedule.fragment(number)] + 1
    if closing:
        return trained
    return max(standing.published_at + schedule.gap(number, least), trained)


def enough_others(quorum_size: int, live: int) -> int:
    """A round counts as about to close once this many other learners have published it."""
    return max(min(quorum_size, live) - 1, 1)
