"""Computes the step at which each round is due, in integer arithmetic.

Round ``r`` exchanges fragment ``r mod P``. The sync interval (period) is the number of steps in
which every fragment is exchanged once, normally ``H = sync_every``. Its rounds are evenly spaced,
as in streaming DiLoCo (arXiv 2501.18512).

Early in a run the nodes still move in similar directions, and shorter intervals train better. With
a ``warmup`` of ``w``, the interval is the number of steps so far divided by ``w``, but at least
``P`` and at most ``H``.
"""

import math
from dataclasses import dataclass
from functools import cached_property


@dataclass(frozen=True)
class Schedule:
    """Maps rounds to fragments, versions and due steps, for the sync interval ``sync_every`` (H).

    ``fragments`` (P) is the number of fragments that the partition produced, at most H.
    """

    sync_every: int
    fragments: int
    warmup: int = 0
    adaptive: bool = False
    """Whether periods may be longer than ``sync_every``, as the run's links need."""
    is_open: bool = False
    """Whether periods may also be shorter than ``sync_every``."""

    def __post_init__(self) -> None:
        """Raise ``ValueError`` unless ``1 <= fragments <= sync_every``."""
        if not 1 <= self.fragments <= self.sync_every:
            raise ValueError(
                f"fragments={self.fragments} is not between 1 and sync_every={self.sync_every}"
            )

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

    def fragment(self, round_number: int) -> int:
        """The fragment that this round exchanges."""
        return round_number % self.fragments

    def version(self, round_number: int) -> int:
        """The fragment's version once this round is committed. Its initial version is 0."""
        return round_number // self.fragments + 1

    def commits(self, fragment: int, last: int) -> int:
        """The fragment's version once round ``last`` is committed."""
        return (last - fragment) // self.fragments + 1

    def round_of(self, fragment: int, version: int) -> int:
        """The round that makes this version of the fragment."""
        return (version - 1) * self.fragments + fragment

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

    def gap(self, round_number: int, least: float = 0.0) -> int:
        """The number of steps between the previous round and this one, at least 1.

        The scheduled gaps of a period add up to its length. During the warmup, a gap below
        ``least`` is raised to ``least``, but never above the gap that the same fragment has after
        the warmup. An adaptive run has no such bound.
        """
        previous_step = self.due_step(round_number - 1) if round_number else 0
        gap = 1 if self.is_open else self.due_step(round_number) - previous_step
        if gap >= least or self.adaptive:
            return max(gap, math.ceil(min(least, 2**40)))  # ``ceil`` needs a finite number
        place = round_number % self.fragments
        every = self.sync_every
        longest = (place + 1) * every // self.fragments - place * every // self.fragments
        return max(gap, math.ceil(min(least, longest)))
