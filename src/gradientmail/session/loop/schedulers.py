"""Places learning-rate schedulers where one machine would have them, for trainers and loops.

A trainer has stated its schedule's length, so ``RunSchedule`` places it by the run's progress. A
loop keeps stepping its ``Schedulers``, and the *pace* of one is how far an optimizer step moves it.
Its position is ``offset + pace · steps`` or, if its pace is 0, ``offset + epochs``.
"""

import copy
import inspect
import math
import operator
import warnings
from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, Protocol, runtime_checkable

from torch import Tensor
from torch.optim.lr_scheduler import LambdaLR, LRScheduler, OneCycleLR, ReduceLROnPlateau

from gradientmail.session.job.progress import JobProgress
from gradientmail.session.loop.rates import innermost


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


def rate_of(optimizer: Any) -> float:
    """Return the learning rate of the first parameter group, or 0 if it has none."""
    return float(optimizer.param_groups[0].get("lr") or 0.0) if optimizer.param_groups else 0.0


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


@runtime_checkable
class _Stepped(Protocol):
    """What every scheduler has, whichever library it is from."""

    optimizer: Any
    step: Callable[..., object]


class _Saved(NamedTuple):
    """The state of all schedulers, and the settings of the parameter groups that they change."""

    positions: list[int]
    states: list[dict[str, Any]]
    groups: list[tuple[dict[str, Any], dict[str, Any]]]


class Schedulers:
    """The schedulers that were passed to ``Session``, with the pace and the offset of each.

    Its truth value is False if none of them counts steps, which ``ReduceLROnPlateau`` does not.
    """

    def __init__(self, given: Iterable[Any]) -> None:
        """Raise ``TypeError`` for an object that is no scheduler."""
        found = [_unwrapped(scheduler) for scheduler in given]
        self.all = found
        self._plateaus = [each for each in found if isinstance(each, ReduceLROnPlateau)]
        self._counting = [each for each in found if position_of(each) is not None]
        self.has_foreign = len(self._plateaus) + len(self._counting) < len(found)
        """Whether one cannot be placed, so that only the script can set its rate."""
        self._positions = [
            partial(getattr, each, "last_epoch")
            if isinstance(each, LRScheduler)
            else partial(position_of, each)
            for each in self._counting
        ]
        self.steered = {id(innermost(scheduler.optimizer)) for scheduler in found}
        """The ``id`` of each optimizer that has one of the schedulers."""
        self.paces = (0,) * len(self._counting)
        self.offsets = self.paces
        self.knows_paces = not self._counting
        self.follows = False
        """Whether they are placed. Until the node skips, they stay where the script has them."""
        self._before = self.positions()
        self._saved: _Saved | None = None

    def __bool__(self) -> bool:
        return bool(self._counting)

    def positions(self) -> list[int]:
        """Return how often each scheduler has been stepped."""
        return list(map(operator.call, self._positions))

    def take_moves(self) -> tuple[int, ...]:
        """Return how far the script has moved each scheduler since the last call or placing."""
        before = self._before
        self._before = self.positions()
        return tuple(map(operator.sub, self._before, before))

    def have_moved(self) -> bool:
        """Whether the script has moved a scheduler since ``take_moves`` or the last placing."""
        return self.positions() != self._before

    def adopt(self, paces: Sequence[int], offsets: Sequence[int]) -> None:
        """Take over what another node has found, if it has as many schedulers."""
        if len(paces) == len(offsets) == len(self._counting):
            self.paces = tuple(paces)
            self.offsets = tuple(offsets)
            self.knows_paces = self.follows = True

    def learn(self, moves: tuple[int, ...], *, is_whole: bool, is_sure: bool) -> bool:
        """Take a step's ``moves`` as the paces. Return False if they contradict earlier ones.

        A step ``is_whole`` if it has the usual iterations. Unless the node ``is_sure`` of its
        paces, the newest step counts.
        """
        if not is_whole:
            if not self.knows_paces:  # the script may have moved them in skipped steps too
                self.paces = tuple(min(move, 1) for move in moves)
            return True
        if is_sure and self.knows_paces and list(map(bool, moves)) != list(map(bool, self.paces)):
            return False
        self.paces = moves
        self.knows_paces = True
        return True

    def measure_offsets(self, steps: int, epochs: int) -> None:
        """Note that the schedulers are where they belong after this many steps and epochs."""
        moves = (pace * steps if pace else epochs for pace in self.paces)
        self.offsets = tuple(map(operator.sub, self.positions(), moves))

    def begin_to_follow(self) -> None:
        """From now on, place the schedulers in each step."""
        self.follows = True

    def follow(self, steps: int, epochs: int, *, is_sure: bool, may_repeat: bool) -> None:
        """Place the schedulers for the next step, and keep a state that they may have to return to.

        Until the node ``is_sure`` of its steps, that is the state before it first placed them.
        """
        if not self.follows:
            self._save()
            return
        if not is_sure and self._saved is None:
            self._save()
        is_ahead = self._place(steps, epochs)
        if is_sure and (is_ahead or may_repeat):
            self._save()
        elif is_sure:
            self._saved = None

    def _place(self, steps: int, epochs: int) -> bool:
        """Bring the schedulers to their positions. Return whether one is still ahead of that.

        Most schedulers cannot go back, except to the state that was saved. A ``OneCycleLR``
        keeps room for one more step, since it raises beyond its end.
        """
        targets = []
        for scheduler, pace, offset in zip(self._counting, self.paces, self.offsets, strict=False):
            target = offset + (pace * steps if pace else epochs)
            if isinstance(scheduler, OneCycleLR):
                target = min(target, scheduler.total_steps - max(pace, 1))
            targets.append(max(target, 0))
        if self.positions() == targets:
            self._before = targets
            return False
        saved = self._saved
        if saved and any(map(operator.gt, self.positions(), map(max, targets, saved.positions))):
            self._restore(saved)
        for scheduler, target in zip(self._counting, targets, strict=True):
            if position_of(scheduler) != target:
                move_to(scheduler, target, scheduler.step)
        self._before = self.positions()
        return self._before != targets

    def place_at_end(self, steps: int) -> None:
        """Move the schedulers that count steps on to the job's end, for a last checkpoint."""
        for scheduler, pace, offset in zip(self._counting, self.paces, self.offsets, strict=False):
            target = min(offset + pace * steps, getattr(scheduler, "total_steps", math.inf))
            if pace and position_of(scheduler) < target:
                move_to(scheduler, int(target), scheduler.step)

    def _save(self) -> None:
        groups = [group for each in self._counting for group in each.optimizer.param_groups]
        self._saved = _Saved(
            positions=self.positions(),
            states=[copy.copy(scheduler.state_dict()) for scheduler in self._counting],
            groups=[(group, _settings_of(group)) for group in groups],
        )

    def _restore(self, saved: _Saved) -> None:
        for scheduler, state in zip(self._counting, saved.states, strict=True):
            scheduler.load_state_dict(state)
        for group, settings in saved.groups:
            for name, value in settings.items():
                if isinstance(value, Tensor):  # a compiled optimizer holds on to this tensor
                    group[name].copy_(value)
                else:
                    group[name] = value

    def ignore_next_metric(self) -> None:
        """Keep an epoch without training from counting as a plateau."""
        for scheduler in self._plateaus:
            scheduler.cooldown_counter = max(scheduler.cooldown_counter, 1)

    def clear(self) -> None:
        """Drop the schedulers, and with them their optimizers."""
        for held in (self.all, self._plateaus, self._counting, self._positions):
            held.clear()
        self._saved = None


def _settings_of(group: dict[str, Any]) -> dict[str, Any]:
    """Copy the values that PyTorch's schedulers change."""
    return {name: copy.deepcopy(group[name]) for name in group.keys() & {"lr", "betas", "momentum"}}


def _unwrapped(given: Any) -> Any:
    scheduler = given
    if position_of(given) is None:
        scheduler = getattr(given, "scheduler", given)  # Accelerate wraps it
    is_known = position_of(scheduler) is not None or isinstance(scheduler, ReduceLROnPlateau)
    if not (is_known or _needs_epoch(scheduler)):
        raise TypeError(
            "scheduler must be a torch LRScheduler that counts its steps, not a "
            f"{type(given).__name__}. If it chains other schedulers, pass a list of those. "
            "Leave out a schedule that the script computes from its epoch or its step number"
        )
    return scheduler


def _needs_epoch(scheduler: Any) -> bool:
    """Whether ``step`` requires an argument. One that counts its calls could not skip an epoch."""
    if not isinstance(scheduler, _Stepped):
        return False
    parameters = inspect.signature(scheduler.step).parameters.values()
    named = (each for each in parameters if each.kind is each.POSITIONAL_OR_KEYWORD)
    return any(each.default is each.empty for each in named)
