"""Decides for which round a node takes its next snapshot, and at which step."""

import math
from dataclasses import dataclass

from gradientmail.core.algorithm.schedule import Schedule

NEVER = math.inf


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
    """Says how many steps a node leaves between two snapshots. By default, the schedule's."""

    def __init__(self, schedule: Schedule) -> None:
        self._schedule = schedule

    def gap(self, round_number: int, steps: int, step_seconds: float) -> int:  # noqa: ARG002
        """Return the steps from the last snapshot to this round's; ``steps`` have passed."""
        return self._schedule.gap(round_number)

    def shares_step(self, round_number: int) -> bool:  # noqa: ARG002
        """Whether this round's snapshot is due in the same step as that of the round before."""
        return False


def due_at(
    counters: PublishCounters,
    schedule: Schedule,
    in_flight: int,
    *,
    closing: bool,
    gap: int | None = None,
) -> float:
    """The local step at which the next round is due; infinity if a commit must arrive first.

    ``closing`` means that the round is about to close without this learner, or shares a step with
    the one before. It is then due as soon as its fragment has been trained for one step. Otherwise
    it is due ``gap`` steps after the last snapshot, by default the schedule's.
    """
    most = min(in_flight, schedule.fragments)
    round_number = publishable(counters.last_published, counters.rounds_seen, most)
    if round_number is None:
        return NEVER
    trained = counters.overwritten_at[schedule.fragment(round_number)] + 1
    if closing:
        return trained
    gap = schedule.gap(round_number) if gap is None else gap
    return max(counters.published_at + gap, trained)


def enough_others(quorum_size: int, live: int) -> int:
    """A round counts as about to close once this many other learners have published it."""
    return max(min(quorum_size, live) - 1, 1)
