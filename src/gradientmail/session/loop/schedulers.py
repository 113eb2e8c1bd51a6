"""Moves a learning-rate scheduler to a position, for trainers and loops.

A trainer has stated its schedule's length, so ``RunSchedule`` places it by the run's progress. A
loop's schedulers follow the script's own calls, in ``script_schedulers``.
"""

import warnings
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any

from torch.optim.lr_scheduler import LambdaLR, LRScheduler, OneCycleLR, ReduceLROnPlateau

from gradientmail.session.job.progress import JobProgress


def can_follow(job: JobProgress, scheduler: object, length: float) -> bool:
    """Whether the run has a length, and the scheduler's LR is a function of its step count.

    That count runs from 0 to ``length``.
    """
    return position_of(scheduler) is not None and job.has_end(length)


def position_of(scheduler: Any) -> Any:
    """Return the scheduler's step count; None if its learning rate is not a function of that."""
    if type(scheduler).__module__ == "deepspeed.runtime.lr_schedules":
        return scheduler.last_batch_iteration + 1
    if isinstance(scheduler, LRScheduler) and not isinstance(scheduler, ReduceLROnPlateau):
        return getattr(scheduler, "last_epoch", None)
    return None


def move_to(scheduler: Any, target: int, advance: Callable[[], object]) -> None:
    """Bring ``scheduler`` to position ``target``. Each call of ``advance`` moves it on by one.

    Loops and trainers both place their schedulers with it.
    """
    is_first = not position_of(scheduler)  # PyTorch then warns if the optimizer has not stepped
    if isinstance(scheduler, LambdaLR | OneCycleLR):  # they need no history, so they can go back
        scheduler.last_epoch = target - 1
    with warnings.catch_warnings() if is_first else nullcontext():
        if is_first:
            warnings.filterwarnings("ignore", ".*optimizer.step", UserWarning)
        for _ in range(target - position_of(scheduler)):
            advance()


@dataclass
class RunSchedule:
    """Wraps a trainer's learning-rate scheduler, so that it follows the run's progress.

    The schedule has ``length`` positions, and ``advance`` moves it on by one. The wrapper can
    replace the scheduler in the trainer, and then ignores the trainer's calls of ``step``.
    """

    run: JobProgress
    scheduler: Any
    length: int
    advance: Callable[[], object]
    skipped_steps: int = 0
    """The steps in which the trainer did not step its scheduler, because of an overflow."""

    def __post_init__(self) -> None:
        """Catch up with the run, before the optimizer's first step."""
        self.follow()

    def follow(self) -> None:
        """Advance to the run's position, but not past the end, where some schedulers raise."""
        reached = self.run.reached(self.length)
        target = max(min(reached - self.skipped_steps, self.length - 1), 0)
        move_to(self.scheduler, target, self.advance)

    def step(self) -> None:
        """Ignore the trainer's call: only ``follow`` moves the schedule."""

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("scheduler"), name)
