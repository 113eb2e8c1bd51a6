"""Slows a loop whose steps would otherwise end a short job after too few sync intervals."""

from collections.abc import Callable

from gradientmail.core.learner.hooks import Loaded
from gradientmail.events import Event, StepsSlowed
from gradientmail.features.timing.fields import TimedRound


class StepBrake:
    """Makes each step last the ``least_step`` of the newest commit. Used on the training thread."""

    def __init__(self, now: Callable[[], float], emit: Callable[[Event], None]) -> None:
        self._now = now
        self._emit = emit
        self.least_seconds = 0.0
        self._step = 0
        self._ends_at = now()
        """The time before which that step must not end."""
        self._has_told = False

    def note_commit(self, loaded: Loaded) -> None:
        """Adopt the commit's shortest time for a step."""
        period = TimedRound.of(loaded.record).period
        self.least_seconds = period.least_step if period else 0.0

    def pause(self, step: int) -> float:
        """Return the seconds for which this step, which has just been counted, must still wait."""
        now = self._now()
        if step != self._step:
            self._step = step
            self._ends_at = max(self._ends_at + self.least_seconds, now)
        if self._ends_at > now and not self._has_told:
            self._has_told = True
            self._emit(StepsSlowed(step_seconds=self.least_seconds))
        return max(self._ends_at - now, 0.0)
