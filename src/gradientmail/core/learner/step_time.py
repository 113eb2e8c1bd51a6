"""Measures a node's step time."""

from collections import deque
from statistics import median_low
from typing import NamedTuple

STRETCHES = 3
"""The step time is the median over this many stretches of steps, so one pause does not count."""


class _Moment(NamedTuple):
    step: int
    time: float


class StepTime:
    """Measures the usual seconds per training step, without the waits for commits inside ``step``.

    It takes the median over *stretches*, each of which lasts from one snapshot to the next. A
    session's first steps are a stretch each, so that the time is known early, and the startup
    before them belongs to none.
    """

    def __init__(self) -> None:
        self._stretches = deque[float](maxlen=STRETCHES)
        self._began: _Moment | None = None
        self.seconds = 0.0
        """The usual step time; 0 until two stretches are timed, or a checkpoint has set it."""

    @property
    def is_settled(self) -> bool:
        """Whether the first steps have been timed."""
        return len(self._stretches) == STRETCHES

    def mark(self, step: int, now: float) -> None:
        """End a stretch with this step, and begin the next."""
        if self._began is not None and step > self._began.step:
            self._stretches.append((now - self._began.time) / (step - self._began.step))
            if len(self._stretches) > 1:
                self.seconds = median_low(self._stretches)
        self._began = _Moment(step, now)

    def leave_out(self, seconds: float) -> None:
        """Take a wait of this many seconds out of the present stretch."""
        if self._began is not None:
            self._began = self._began._replace(time=self._began.time + seconds)
