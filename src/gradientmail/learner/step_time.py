"""Measures how long a learner's steps take, and the copies in them."""

from collections import deque
from itertools import pairwise
from statistics import median_low
from typing import NamedTuple

STRETCHES = 3
"""The step time is the median over this many stretches of steps, so one pause does not count."""


class _Moment(NamedTuple):
    step: int
    time: float


class StepTime:
    """Seconds per step, without the waits inside ``step``.

    A stretch lasts from one snapshot to the next. A session's first steps are a stretch each, so
    that the time is known early. The startup before its first step belongs to none.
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
        """Take a wait of so many seconds out of the present stretch."""
        if self._began is not None:
            self._began = self._began._replace(time=self._began.time + seconds)


class CopyTime:
    """The usual seconds that ``step`` spends on a round."""

    def __init__(self) -> None:
        self._totals = deque[tuple[float, int]](maxlen=8)
        """The seconds and snapshots before each of the last steps that took snapshots."""
        self._step = -1
        self._snapshots = 0

    def mark(self, step: int, busy: float) -> float:
        """Count a snapshot, after ``busy`` seconds in all earlier steps. Return the usual time."""
        self._snapshots += 1  # first, so that no two totals are equal after Ctrl-C
        if step != self._step:
            self._totals.append((busy, self._snapshots - 1))
        self._step = step
        if len(self._totals) <= 3:  # the first rounds are slower
            return 0.0
        return median_low(
            (seconds - seconds_before) / (snapshots - snapshots_before)
            for (seconds_before, snapshots_before), (seconds, snapshots) in pairwise(self._totals)
        )
