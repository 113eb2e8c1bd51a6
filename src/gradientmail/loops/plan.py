"""A script's planned length on one machine, and the run's progress in the same unit.

The unit is an *iteration* of the script's inner loop: a batch, or a number from ``Session.steps``.
Each node's plan spans the whole run. So a node with half the batch size has twice the iterations,
and each counts as half the samples.
"""

import operator
from dataclasses import dataclass
from typing import Any

from gradientmail.learner.learner import Outlook
from gradientmail.loops.position import DIGITS


@dataclass(frozen=True, slots=True, kw_only=True)
class LoopPlan:
    """The iterations of a script, counted from the beginning of its first epoch."""

    start: int
    """Where the script resumes from its checkpoint."""
    stop: int
    epoch: int
    """The iterations in an epoch. A loop without epochs has a single one."""
    samples: int
    """The number of examples per iteration, summed over all ranks."""
    accumulation: int | None = None
    """The iterations in an optimizer step, if the user has stated them."""

    @property
    def total_samples(self) -> int:
        """The length of a run that is created for this plan."""
        return self.stop * self.samples

    def steps_before(self, iteration: int, accumulation: int) -> int:
        """Return the number of optimizer steps that one machine makes before ``iteration``.

        A partial accumulation at the end of an epoch counts as a step only if the user has stated
        the accumulation. Some scripts skip that step, and some schedulers raise an error if they
        are stepped too often.
        """
        epoch_steps, left_over = divmod(self.epoch, accumulation)
        if left_over and self.accumulation:
            epoch_steps += 1
        epochs, rest = divmod(iteration, self.epoch)
        return epochs * epoch_steps + rest // accumulation


class PlanProgress:
    """The iterations of a plan that all nodes have made together. All ranks agree on it."""

    def __init__(self, plan: LoopPlan, total_samples: int | None, outlook: Outlook) -> None:
        """``total_samples`` is the run's length, ``outlook`` its state before this node trains."""
        self._stop = plan.stop
        self._total = total_samples or plan.total_samples
        self.done = self.reported_by(outlook)
        self.is_shared = False
        """Whether another node has been live at the same time as this one."""
        self._own = 0
        self._counted_samples = 0

    def add(self, iterations: int) -> None:
        """Count iterations of this node. A negative number subtracts them."""
        self.done += iterations
        self._own += iterations

    def take_samples(self) -> int:
        """Return this node's iterations since the last call, converted to samples."""
        before = self._counted_samples
        self._counted_samples = max(-(-self._own * self._total // self._stop), before)
        return self._counted_samples - before

    def update(self, outlook: Outlook) -> None:
        """Add the work of other nodes. A lone node keeps its own count, since that is exact."""
        self.is_shared |= outlook.live > 1
        if self.is_shared or (outlook.progress == 1 and outlook.samples_seen < self._total):
            self.done = max(self.done, self.reported_by(outlook))

    def reported_by(self, outlook: Outlook) -> int:
        """The session's progress, in iterations."""
        progress = outlook.progress
        if progress is None:
            progress = min(outlook.samples_seen / self._total, 1)
        return int(round(progress * self._stop, DIGITS))


def checked_range(name: str, value: object) -> range:
    """Convert the user's number of epochs or steps, or the range of those that are left."""
    span = value if isinstance(value, range) else range(checked_count(name, value))
    if span.step != 1 or span.start < 0 or span.stop < 1:
        raise ValueError(f"{name} must be a positive number or range(done, total), not {value!r}")
    return range(min(span.start, span.stop), span.stop)


def checked_count(name: str, value: Any) -> int:
    """Return the user's argument ``name``, which must be a positive integer."""
    try:
        count = operator.index(value)
    except TypeError:
        raise TypeError(f"{name} must be a positive integer, not {value!r:.80}") from None
    if count < 1:
        raise ValueError(f"{name} must be a positive integer, not {count}")
    return count
