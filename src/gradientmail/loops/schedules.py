"""Lets a learning-rate schedule follow the run's progress, not the node's steps."""

import copy
import warnings
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from torch.optim.lr_scheduler import LambdaLR, LRScheduler, ReduceLROnPlateau

from gradientmail.loops.position import DIGITS, RunPosition, RunProgress, has_end


def can_follow(session: RunProgress, scheduler: object, length: float) -> bool:
    """Whether the run has a length, and the scheduler's LR is a function of its step count.

    That count runs from 0 to ``length``.
    """
    return _position_of(scheduler) is not None and has_end(session, length)


def _position_of(scheduler: Any) -> Any:
    """Return the scheduler's step count; None if its learning rate is not a function of that."""
    if type(scheduler).__module__ == "deepspeed.runtime.lr_schedules":
        return scheduler.last_batch_iteration + 1
    if isinstance(scheduler, LRScheduler) and not isinstance(scheduler, ReduceLROnPlateau):
        return getattr(scheduler, "last_epoch", None)
    return None


def _move(scheduler: Any, target: int, advance: Callable[[], object]) -> None:
    """Bring ``scheduler`` to position ``target``. Each call of ``advance`` moves it on by one."""
    if isinstance(scheduler, LambdaLR):  # it needs no history, so it can also go back
        scheduler.last_epoch = target - 1
    for _ in range(target - _position_of(scheduler)):
        advance()


def rate_of(optimizer: Any) -> float:
    """Return the learning rate of the first parameter group, or 0 if it has none."""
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
    """The steps in which the trainer did not step its scheduler, because of an overflow."""

    def __post_init__(self) -> None:
        """Catch up with the run, before the optimizer's first step."""
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", ".*optimizer.step", UserWarning)
            self.follow()

    def follow(self) -> None:
        """Advance to the run's position, but not past the end, where some schedulers raise."""
        reached = int(round(self.run.progress * self.length, DIGITS))
        target = max(min(reached - self.skipped_steps, self.length - 1), 0)
        _move(self.scheduler, target, self.advance)

    def step(self) -> None:
        """Ignore the trainer's call: only ``follow`` moves the schedule."""

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("scheduler"), name)


class ScriptScheduler:
    """Wraps a scheduler that the script steps itself.

    The script may step it once per optimizer step, once per rank as Accelerate does, or only
    between epochs. This class observes which, and leaves a per-epoch scheduler alone.
    """

    def __init__(self, scheduler: Any) -> None:
        self._scheduler = scheduler
        self._before = 0
        self._moved = 0
        self._moves = Counter[int]()
        """How many optimizer steps have moved the scheduler by each distance."""
        self._saved: tuple[dict[str, Any], list[Any]] | None = None
        """The scheduler's state and the learning rates before the last optimizer step."""

    @property
    def _position(self) -> int:
        return _position_of(self._scheduler) or 0

    def begin_iteration(self, *, is_idle: bool) -> None:
        """Note the position before the body of the script's loop."""
        scheduler = self._scheduler
        self._before = self._position
        if isinstance(scheduler, ReduceLROnPlateau):
            # an idle step cannot improve the metric, and must not lower the learning rate for that
            if is_idle:
                scheduler.cooldown_counter = max(scheduler.cooldown_counter, 1)
        elif not self._moved:
            rates = [copy.deepcopy(group["lr"]) for group in scheduler.optimizer.param_groups]
            self._saved = scheduler.state_dict(), rates

    def end_iteration(self, *, has_stepped: bool) -> None:
        """Note how far the body has moved the scheduler."""
        self._moved += self._position - self._before
        if has_stepped:
            self._moves[self._moved] += 1
            self._moved = 0

    def follow(self, steps: int) -> None:
        """Advance the scheduler to its position after this many optimizer steps.

        If its checkpoint is ahead of the run, it waits for the run, because some schedulers raise
        an error after their last step.
        """
        usual = max(self._moves, key=self._moves.__getitem__, default=0)
        target = steps * usual
        if usual <= 0 or target == self._position:
            return
        if target < self._position:
            self._undo_step()
        _move(self._scheduler, target, self._scheduler.step)

    def _undo_step(self) -> None:
        if self._saved is None:
            return
        state, rates = self._saved
        self._saved = None
        self._scheduler.load_state_dict(state)
        for group, rate in zip(self._scheduler.optimizer.param_groups, rates, strict=False):
            group["lr"] = rate


def script_schedulers(schedulers: Iterable[Any]) -> list[ScriptScheduler]:
    """Unwrap the user's schedulers.

    Raises ``TypeError`` for an object that is no scheduler of PyTorch or DeepSpeed.
    """
    found: list[ScriptScheduler] = []
    for given in schedulers:
        scheduler = given
        if _position_of(given) is None:
            scheduler = getattr(given, "scheduler", given)  # Accelerate wraps it
        if _position_of(scheduler) is None and not isinstance(scheduler, ReduceLROnPlateau):
            raise TypeError(
                "scheduler must be a torch LRScheduler that counts its steps, not a "
                f"{type(given).__name__}. If it chains other schedulers, pass a list of those. "
                "Leave out a schedule that the script computes from its epoch or its step number"
            )
        found.append(ScriptScheduler(scheduler))
    return found
