"""Lets a trainer's learning-rate schedule follow the run's progress, not the node's steps."""

import warnings
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from torch.optim.lr_scheduler import LambdaLR, LRScheduler, ReduceLROnPlateau

from gradientmail.loops.position import DIGITS, RunPosition, RunProgress, has_end


def can_follow(session: RunProgress, scheduler: object, length: float) -> bool:
    """Whether the run has a length, and the rate depends on a position from 0 to ``length``."""
    return _position_of(scheduler) is not None and has_end(session, length)


def _position_of(scheduler: Any) -> Any:
    """How often ``scheduler`` has stepped; None if its rate is no function of that number."""
    if type(scheduler).__module__ == "deepspeed.runtime.lr_schedules":
        return scheduler.last_batch_iteration + 1
    if isinstance(scheduler, LRScheduler) and not isinstance(scheduler, ReduceLROnPlateau):
        return getattr(scheduler, "last_epoch", None)
    return None


def rate_of(optimizer: Any) -> float:
    """The learning rate of the first group of parameters; 0 if the optimizer names none."""
    return float(optimizer.param_groups[0].get("lr") or 0.0) if optimizer.param_groups else 0.0


@dataclass
class RunSchedule:
    """A scheduler of ``length`` positions, which ``advance`` moves on by one.

    It can stand in for the scheduler, and then ignores the trainer's calls of ``step``.
    """

    run: RunPosition
    scheduler: Any
    length: int
    advance: Callable[[], object]
    skipped_steps: int = 0
    """The steps for which the trainer has held its schedule back, after an overflow."""

    def __post_init__(self) -> None:
        """Catch up with the run, before the optimizer's first step."""
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", ".*optimizer.step", UserWarning)
            self.follow()

    def follow(self) -> None:
        """Go to the run's position. Stay at the last one: some schedulers raise beyond it."""
        reached = int(round(self.run.progress * self.length, DIGITS))
        target = max(min(reached - self.skipped_steps, self.length - 1), 0)
        if isinstance(self.scheduler, LambdaLR):  # it needs no history, so it can also go back
            self.scheduler.last_epoch = target - 1
        for _ in range(target - _position_of(self.scheduler)):
            self.advance()

    def step(self) -> None:
        """Ignore the trainer's call: only ``follow`` moves the schedule."""

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("scheduler"), name)
