"""Measures the time between steps, without isolated pauses such as an evaluation or a compilation.

Graces and timeouts are multiples of this time, so a pause in it would hold up rounds for far longer
than the pause itself. Pauses that recur often do count: in a loop that alternates between rollouts
and updates, they set the pace.
"""

import math

DECAY = 0.1
"""Weight of the newest step in the moving average."""
PAUSE_STEPS, PAUSE_SECONDS = 10, 1.0
"""An interval is a pause if it is longer than this many average steps, and this many seconds."""
RECURS_WITHIN = 100
"""A pause counts if the previous one was fewer than this many steps ago."""


class StepTime:
    """A moving average of the intervals between steps."""

    def __init__(self, seconds: float = 0.0) -> None:
        """``seconds`` is the average in a checkpoint, or 0 if there is none."""
        self.seconds = seconds
        self._intervals = 2 if seconds else 0
        self._paused_at, self._pause = -math.inf, 0.0

    @property
    def is_confirmed(self) -> bool:
        """Whether the average rests on more than one interval. A single one may be a pause."""
        return self._intervals > 1

    def add(self, interval: float) -> None:
        """Count the seconds from one step to the next."""
        self._intervals += 1
        if not self.seconds:
            self.seconds = interval
        elif self._intervals == 2 and _is_pause(self.seconds, interval):
            self._paused_at, self._pause, self.seconds = 1, self.seconds, interval
        elif _is_pause(interval, self.seconds):
            if self._intervals - self._paused_at < RECURS_WITHIN:
                # Only the shorter of the two lengths has recurred.
                self.seconds += DECAY * (min(interval, self._pause) - self.seconds)
            self._paused_at, self._pause = self._intervals, interval
        else:
            self.seconds += DECAY * (interval - self.seconds)


def _is_pause(interval: float, step_seconds: float) -> bool:
    return interval > PAUSE_SECONDS and interval > PAUSE_STEPS * step_seconds
