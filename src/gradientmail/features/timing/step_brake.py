"""Slows a loop whose steps would otherwise end a short job after too few sync intervals.

On N nodes, a step lasts at most N times as long, so the job loses no more than the nodes gain.
"""

from collections.abc import Callable

from gradientmail.core.learner.hooks import Loaded
from gradientmail.events import Event, StepsSlowed
from gradientmail.features.timing.fields import TimedRound


class StepBrake:
    """Makes steps last the ``least_step`` of the newest commit. Used on the training thread."""

    def __init__(self, now: Callable[[], float], emit: Callable[[Event], None]) -> None:
        self._now = now
        self._emit = emit
        self._least_seconds = 0.0
        self._nodes = 1
        self._lapses_at = now()
        """Without a commit in a whole sync interval, nobody merges, and waiting gains nothing."""
        self._step = 0
        self._ends_at = now()
        """The time before which that step must not end."""
        self._has_told = False

    @property
    def is_on(self) -> bool:
        """Whether each step must ask for its ``pause``."""
        return self._least_seconds > 0 and self._now() < self._lapses_at

    def note_commit(self, loaded: Loaded) -> None:
        """Adopt the commit's shortest time for a step."""
        period = TimedRound.of(loaded.record).period
        self._least_seconds = period.least_step if period else 0.0
        if period and period.least_step:
            self._nodes = len(loaded.record.participants)
            self._lapses_at = self._now() + max(period.even, period.sized)

    def pause(self, step: int) -> float:
        """Return the seconds for which this step, which has just been counted, must still wait."""
        now = self._now()
        if step != self._step:
            worked = now - self._ends_at
            lasts = min(self._least_seconds, self._nodes * worked)
            self._step = step
            self._ends_at = max(self._ends_at + lasts, now)
        if self._ends_at > now and not self._has_told:
            self._has_told = True
            self._emit(StepsSlowed(step_seconds=self._least_seconds))
        return max(self._ends_at - now, 0.0)
