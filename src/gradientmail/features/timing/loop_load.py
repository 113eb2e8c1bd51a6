"""Measures how much the rounds slow a node's training loop."""

import time
from collections import deque
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from statistics import median_low
from typing import NamedTuple

from gradientmail.core.exchange.records import Fields
from gradientmail.core.learner.hooks import Taken
from gradientmail.core.learner.shared_state import SharedState
from gradientmail.utils.lanes import Lanes

LOST_PER_STALL = 2.0
"""A busy loop loses about this multiple of the time that background work stalls it.

The two threads also share caches and memory bandwidth, and a local store uses the same cores.
"""


class LoopLoad(NamedTuple):
    """How the training thread spends its time in a round, which gives the overhead of syncing."""

    copy_seconds: float = 0.0
    """The time in ``step``."""
    stalled_seconds: float = 0.0
    """The time in which the thread does not compute, for whatever reason."""
    busy_share: float = 0.0
    """The share of its time in which the thread computes, or waits for a core."""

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
    queued: float


def queued_seconds() -> float:
    """Return how long this thread has waited for a core so far. Only Linux tells; otherwise 0."""
    try:
        return int(Path("/proc/thread-self/schedstat").read_bytes().split()[1]) / 1e9
    except OSError:
        return 0.0


class LoopMeter:
    """Measures the training thread's time in ``step`` and its stalls per round, as ``LoopLoad``."""

    def __init__(self) -> None:
        self._totals = deque[_Totals](maxlen=8)
        """The totals before each of the last steps that took snapshots."""
        self._step = -1
        self._snapshots = 0

    def mark(
        self, step: int, *, in_step: float, wall: float, cpu: float, queued: float = 0.0
    ) -> LoopLoad:
        """Count a snapshot, given the seconds in all earlier steps, and the thread's clocks."""
        self._snapshots += 1  # first, so that no two totals are equal after Ctrl-C
        if step != self._step:
            self._totals.append(_Totals(self._snapshots - 1, in_step, wall, cpu, queued))
        self._step = step
        if len(self._totals) <= 3:  # the first rounds are slower
            return LoopLoad()
        loads = [_load_between(before, after) for before, after in pairwise(self._totals)]
        return LoopLoad(*map(median_low, zip(*loads, strict=True)))


def _load_between(before: _Totals, after: _Totals) -> LoopLoad:
    rounds = after.snapshots - before.snapshots
    wall = max(after.wall - before.wall, 1e-9)
    cpu = min(max(after.cpu - before.cpu, 0.0), wall)  # steps may come from different threads
    queued = min(max(after.queued - before.queued, 0.0), wall - cpu) if cpu else 0.0
    return LoopLoad(
        copy_seconds=(after.in_step - before.in_step) / rounds,
        stalled_seconds=(wall - cpu) / rounds,
        busy_share=(cpu + queued) / wall,
    )


class LoopCosts:
    """What a round costs the node. The training thread writes ``load``, and the other the rest."""

    def __init__(self) -> None:
        self.load = LoopLoad()
        self._cpu_times = deque[float]()
        """The CPU time of all background threads at each of the last snapshots."""

    def began_snapshot(self, fragments: int) -> None:
        """Note that the background's work on another snapshot begins."""
        self._cpu_times.append(time.thread_time() + Lanes.cpu_seconds)
        if len(self._cpu_times) > max(2 * fragments, 8):
            self._cpu_times.popleft()

    @property
    def background_seconds(self) -> float:
        """The background CPU time per round, spent on tensors, hashes and requests."""
        times = self._cpu_times
        return (times[-1] - times[0]) / (len(times) - 1) if len(times) > 1 else 0.0


class LoadListener:
    """Updates ``LoopCosts.load`` at each snapshot, from the training thread's clocks."""

    def __init__(
        self,
        costs: LoopCosts,
        shared_state: SharedState,
        now: Callable[[], float],
        cpu_time: Callable[[], float],
    ) -> None:
        self._costs = costs
        self._shared_state = shared_state
        self._now = now
        self._cpu_time = cpu_time
        self._meter = LoopMeter()

    def note_snapshot(self, _taken: Taken) -> Fields:
        """Measure the loop's load. It adds no fields to the snapshot's record."""
        shared_state = self._shared_state
        self._costs.load = self._meter.mark(
            shared_state.counts.step,
            in_step=shared_state.exchange_seconds,
            wall=self._now(),
            cpu=self._cpu_time(),
            queued=queued_seconds(),
        )
        return {}
