"""Pure functions that decide which round a learner publishes next, and at which step."""

import math
from dataclasses import dataclass

from gradientmail.algorithm.schedule import Schedule

NEVER = math.inf


@dataclass(frozen=True, slots=True)
class Standing:
    """The counters from which a learner decides when to publish."""

    local_step: int
    rounds_seen: int
    last_published: int
    published_at: int
    """``local_step`` at the last publish."""
    overwritten_at: tuple[int, ...]
    """By fragment, ``local_step`` when it was last overwritten."""


def next_round(standing: Standing) -> int:
    """The next round this learner can publish."""
    return max(standing.last_published, standing.rounds_seen) + 1


def due_at(
    standing: Standing, schedule: Schedule, in_flight: int, *, closing: bool, least: float = 0.0
) -> float:
    """The local step at which the next round is due; infinity if a commit must arrive first.

    ``closing`` means that the round is about to close without this learner. The round is then due
    as soon as its fragment has been trained for one step. ``least`` is the shortest gap between
    rounds that this learner can use (``Schedule.gap``).

    A model with few tensors may have fewer fragments than ``in_flight``. The number of fragments is
    then the limit, because one fragment cannot be in flight twice: the second snapshot would start
    from a version that the first replaces.
    """
    number = next_round(standing)
    if number > standing.rounds_seen + min(in_flight, schedule.fragments):
        return NEVER
    trained = standing.overwritten_at[schedule.fragment(number)] + 1
    if closing:
        return trained
    return max(standing.published_at + schedule.gap(number, least), trained)


def enough_others(quorum_size: int, live: int) -> int:
    """A round counts as about to close once this many other learners have published it."""
    return max(min(quorum_size, live) - 1, 1)
