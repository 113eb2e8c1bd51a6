"""``Timing``: how far apart a run's rounds are. By default the ``Schedule`` alone decides that."""

from dataclasses import dataclass

from gradientmail.core.algorithm.schedule import Schedule
from gradientmail.core.exchange.records import RoundRecord

# ruff: noqa: ARG002 - the defaults ignore what other timings need


@dataclass(frozen=True)
class Timing:
    """What a waiting node expects of the round after ``latest``. Any thread may use it."""

    schedule: Schedule

    def gap_after(self, latest: RoundRecord | None, step_seconds: float) -> int:
        """The steps until that round, which its grace period and the timeouts allow for."""
        return self.schedule.gap(latest.round + 1 if latest else 0)

    def awaited(self, latest: RoundRecord | None) -> set[str]:
        """The learners for which it stays open beyond its grace period."""
        return set()

    def stretch_after(
        self, latest: RoundRecord | None, *, gap: int, step: float, poll: float
    ) -> float:
        """The seconds for which it stays open for those, after its quorum."""
        return 0.0

    def has_bursts(self, latest: RoundRecord | None) -> bool:
        """Whether several rounds may be due in one step."""
        return False
