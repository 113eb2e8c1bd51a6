"""A schedule whose sync interval (period) may warm up, or adapt.

Early in a run the nodes still move in similar directions, and shorter intervals train better. With
a ``warmup`` of ``w``, the interval is the number of steps so far divided by ``w``, but at least
``P`` and at most ``H``.
"""

import math
from dataclasses import dataclass
from functools import cached_property
from typing import override

from gradientmail.core.algorithm.schedule import Schedule


@dataclass(frozen=True)
class FlexibleSchedule(Schedule):
    """A ``Schedule`` with a warmup, whose gaps a slow link may lengthen."""

    warmup: int = 0
    adaptive: bool = False
    """Whether periods may be longer than ``sync_every``, as the run's links need."""
    is_open: bool = False
    """Whether periods may also be shorter than ``sync_every``."""

    @cached_property
    def _warmup_starts(self) -> tuple[int, ...]:
        """The step at which each warmup period starts. The last entry is where the warmup ends."""
        starts = [0]
        while self.warmup:
            period = starts[-1] // self.warmup
            if period >= self.sync_every:
                break
            starts.append(starts[-1] + max(period, self.fragments))
        return tuple(starts)

    def warms_up(self, round_number: int) -> bool:
        """Whether this round is in the warmup, where periods are shorter than ``sync_every``."""
        return round_number // self.fragments < len(self._warmup_starts) - 1

    def is_short(self, round_number: int, steps: int) -> bool:
        """Whether this round is in the warmup, and its deltas span less than two thirds of H.

        ``steps`` is the number of steps that the deltas really span. It can exceed the scheduled
        period: fast steps or a slow link stretch the periods of the warmup, up to H.
        """
        return self.warms_up(round_number) and 3 * steps < 2 * self.sync_every

    @override
    def due_step(self, round_number: int) -> int:
        """Steps from the start of the run to the moment this round is due."""
        period_number, place = divmod(round_number, self.fragments)
        last = len(self._warmup_starts) - 1
        if period_number < last:
            start = self._warmup_starts[period_number]
            period = self._warmup_starts[period_number + 1] - self._warmup_starts[period_number]
        else:
            start = self._warmup_starts[last] + (period_number - last) * self.sync_every
            period = self.sync_every
        return start + (place + 1) * period // self.fragments

    @override
    def gap(self, round_number: int, least: float = 0.0) -> int:
        """The number of steps between the previous round and this one, at least 1.

        The scheduled gaps of a period add up to its length. During the warmup, a gap below
        ``least`` is raised to ``least``, but never above the gap that the same fragment has after
        the warmup. An adaptive run has no such bound.
        """
        gap = 1 if self.is_open else super().gap(round_number)
        if gap >= least or self.adaptive:
            return max(gap, math.ceil(min(least, 2**40)))  # ``ceil`` needs a finite number
        place = round_number % self.fragments
        every = self.sync_every
        longest = (place + 1) * every // self.fragments - place * every // self.fragments
        return max(gap, math.ceil(min(least, longest)))
