"""``Timing``: how far apart a run's rounds are. By default the ``Schedule`` alone decides that."""

from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from typing import NamedTuple

from gradientmail.core.algorithm.schedule import Schedule
from gradientmail.core.exchange.records import RoundRecord


class Outlook(NamedTuple):
    """What a waiting node expects of a round."""

    gap: int
    """The steps since the round before, which the grace period and the timeouts allow for."""
    awaited: AbstractSet[str] = frozenset()
    """The learners for which the round stays open beyond its grace period."""
    stretch: float = 0.0
    """The seconds for which it stays open for those, after it has its quorum."""
    may_share_step: bool = False
    """Whether it may be due in the same step as the round before."""


@dataclass(frozen=True)
class Timing:
    """Predicts the next round from the newest record. Any thread may use it."""

    schedule: Schedule

    def outlook(self, latest: RoundRecord | None, *, step: float, poll: float) -> Outlook:  # noqa: ARG002
        """Return what to expect after ``latest``, given the seconds of a step and of a poll."""
        return Outlook(self.schedule.gap(latest.round + 1 if latest else 0))
