"""Measures a node's step time, and how much the rounds slow its training loop."""

from collections import deque
from itertools import pairwise
from statistics import median_low
from typing import NamedTuple

STRETCHES = 3
"""The step time is the median over this many stretches of steps, so one pause does not count."""
LOST_PER_STALL = 2.0
"""A busy loop loses about this multiple of the time that background work stalls it.

The two threads also share caches and memory bandwidth, and a local store uses the same cores.
"""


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


class LoopLoad(NamedTuple):
    """How the training thread spends its time in a round, which gives the overhead of syncing."""

    copy_seconds: float = 0.0
    """The time in ``step``."""
    stalled_seconds: float = 0.0
    """The time in which the thread does not compute, for whatever reason."""
    busy_share: float = 0.0
    """The share of its time in which the thread computes."""

    def stall(self, background_seconds: float) -> float:
        """Return the time in which the other threads' work on a round keeps the loop from its own.

        That work costs nothing if the loop never stalls, or if it mostly waits anyway, as for a
        GPU.
        """
        return self.busy_share * min(self.stalled_seconds, max(background_seconds, 0.0))

    def overhead(self, background_seconds: float) -> float:
        """Return the time that a round costs the loop, given the other threads' work on it."""
        return self.copy_seconds + LOST_PER_STALL * self.stall(background_seconds)


class _Totals(NamedTuple):
    snapshots: int
    in_step: float
    wall: float
    cpu: float


class LoopMeter:
    """Measures the training thread's time in ``step`` and its stalls per round, as ``LoopLoad``."""

    def __init__(self) -> None:
        self._totals = deque[_Totals](maxlen=8)
        """The totals before each of the last steps that took snapshots."""
        self._step = -1
        self._snapshots = 0

    def mark(self, step: int, *, in_step: float, wall: float, cpu: float) -> LoopLoad:
        """Count a snapshot, given the seconds in all earlier steps, and the thread's two clocks."""
        self._snapshots += 1  # first, so that no two totals are equal after Ctrl-C
        if step != self._step:
            self._totals.append(_Totals(self._snapshots - 1, in_step, wall, cpu))
        self._step = step
        if len(self._totals) <= 3:  # the first rounds are slower
            return LoopLoad()
        loads = [_load_between(before, after) for before, after in pairwise(self._totals)]
        return LoopLoad(*map(median_low, zip(*loads, strict=True)))


def _load_between(before: _Totals, after: _Totals) -> LoopLoad:
    rounds = after.snapshots - before.snapshots
    wall = max(after.wall - before.wall, 1e-9)
    cpu = min(max(after.cpu - before.cpu, 0.0), wall)  # steps may come from different threads
    return LoopLoad(
        copy_seconds=(after.in_step - before.in_step) / rounds,
        stalled_seconds=(wall - cpu) / rounds,
        busy_share=cpu / wall,
    )
