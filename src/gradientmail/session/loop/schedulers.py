"""Places learning-rate schedulers where one machine would have them, for trainers and loops.

A trainer has stated its schedule's length, so ``RunSchedule`` places it by the run's progress. A
loop keeps stepping its ``Schedulers``. For each step or epoch that it skips, they repeat what the
script has done in the last one.
"""

import copy
import inspect
import math
import operator
import warnings
from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple, Protocol, runtime_checkable

from torch import Tensor
from torch.optim.lr_scheduler import LambdaLR, LRScheduler, OneCycleLR, ReduceLROnPlateau

from gradientmail.events.reporting import logger
from gradientmail.features.job.fields import LoopState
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


@dataclass
class Course:
    """A scheduler's position, if the script goes on as in its last step and its last epoch.

    The position is ``offset + shift + pace · steps + epoch_pace · epochs``. When the script changes
    a pace, the first two change with it, so that the position stays continuous.
    """

    pace: int = 0
    epoch_pace: int = 1
    """Until an epoch has ended, a scheduler that no step moves is taken to be one for epochs."""
    offset: int = 0
    shift: float = 0.0
    """The part of the offset that stems from steps, and so depends on a node's batch size."""
    undecided_since: int | None = None
    """The steps that were made when the script departed from its pace, until its next step."""
    has_begun_turn: bool = False
    """Whether the last step has moved the scheduler, and the one before has not."""
    epoch_turns: int = 0
    """How often the script has begun to step it after an epoch."""

    def at(self, steps: int, epochs: int) -> int:
        """Return the position after this many steps and epochs."""
        return self.offset + round(self.shift) + self.pace * steps + self.epoch_pace * epochs

    def note_step(self, move: int, steps: int, epochs: int) -> None:
        """Follow the script, which has made this ``move`` in the last of these ``steps``.

        One departure may be a missed call, or the end of a warmup. Only the next step shows which,
        so the steps that are skipped until then get the move of that one.
        """
        self.has_begun_turn = move > 0 and not self.pace and self.undecided_since is None
        if self.undecided_since is not None:
            self.pace = max(move, 0)
            self.shift += move - self.pace * (self.undecided_since + 1)
            self.undecided_since = None
        elif move != self.pace:
            self.shift += self.pace * (steps - 1) + move
            self.pace = 0
            self.undecided_since = steps
            self.change_epoch_pace(0, epochs)

    def change_epoch_pace(self, pace: int, since: int) -> None:
        """Let each epoch after the first ``since`` have this ``pace``."""
        self.offset += (self.epoch_pace - pace) * since
        self.epoch_pace = pace

    def correct_pace(self, pace: int) -> None:
        """Replace a pace that was a guess. Unlike a change, it holds for the past steps too."""
        self.pace = max(pace, 0)

    def correct_epoch_pace(self, pace: int) -> None:
        """Like ``correct_pace``, for the epochs."""
        self.epoch_pace = pace

    def pass_through(self, position: int, steps: int, epochs: int) -> None:
        """Let the course have this ``position`` after this many steps and epochs."""
        self.offset += position - self.at(steps, epochs)

    def stretch(self, factor: float) -> None:
        """Convert the course to a job with this many times as many steps."""
        self.shift *= factor

    def note_epoch_turn(self) -> None:
        """Note that the script has begun to step the scheduler after an epoch."""
        self.epoch_turns += 1


class Plateaus:
    """The script's ``ReduceLROnPlateau`` schedulers, whose decisions no other node can repeat.

    A late node takes the result instead: the rate of the first one's first parameter group.
    """

    def __init__(self, schedulers: list[Any]) -> None:
        self._schedulers = schedulers
        self._highest = self._reported = self._rate()
        self._run_rate = 0.0
        """The run's rate, until this node has caught up with it."""

    def _rate(self) -> float:
        return rate_of(self._schedulers[0].optimizer) if self._schedulers else 0.0

    def has_lowered_again(self) -> bool:
        """Whether the rate has fallen since the last call of ``lowered_rate``."""
        rate = self._rate()
        self._highest = max(self._highest, rate)
        return rate < min(self._reported, self._highest)

    def lowered_rate(self) -> float:
        """Return the rate if it is below its peak, and otherwise 0."""
        rate = self._rate()
        self._highest = max(self._highest, rate)
        is_lowered = rate < self._highest
        self._reported = rate if is_lowered else math.inf
        return rate if is_lowered else 0.0

    def adopt(self, rate: float) -> None:
        """Note another node's ``lowered_rate``."""
        if rate > 0:
            self._run_rate = rate
            self._highest = math.inf

    def catch_up(self) -> None:
        """Lower the rates to the run's, once the other schedulers are placed."""
        if not self._run_rate:
            return
        own = self._rate()
        factor = self._run_rate / own if own > self._run_rate else 1.0
        self._run_rate = 0.0
        for scheduler in self._schedulers[:1] if factor < 1 else ():
            for group, least in zip(
                scheduler.optimizer.param_groups, scheduler.min_lrs, strict=False
            ):
                group["lr"] *= min(max(factor, least / (float(group["lr"]) or 1)), 1)
            logger.info("ReduceLROnPlateau has lowered the run's learning rate to %g", self._rate())

    def ignore_next_metric(self) -> None:
        """Keep an epoch without training from counting as a plateau."""
        for scheduler in self._schedulers:
            scheduler.cooldown_counter = max(scheduler.cooldown_counter, 1)


class Schedulers:
    """The schedulers that were passed to ``Session``, with the ``Course`` of each.

    Its truth value is False if none of them counts steps, which ``ReduceLROnPlateau`` does not.
    """

    def __init__(self, given: Iterable[Any]) -> None:
        """Raise ``TypeError`` for an object that is no scheduler."""
        found = [_unwrapped(scheduler) for scheduler in given]
        self.all = found
        plateaus = [each for each in found if isinstance(each, ReduceLROnPlateau)]
        self.plateaus = Plateaus(plateaus)
        self._counting = [each for each in found if position_of(each) is not None]
        self.has_foreign = len(plateaus) + len(self._counting) < len(found)
        """Whether one cannot be placed, so that only the script can set its rate."""
        self._positions = [
            partial(getattr, each, "last_epoch")
            if isinstance(each, LRScheduler)
            else partial(position_of, each)
            for each in self._counting
        ]
        self.steered = {id(innermost(scheduler.optimizer)) for scheduler in found}
        """The ``id`` of each optimizer that has one of the schedulers."""
        self._courses = [Course() for _ in self._counting]
        self._order = list(range(len(self._counting)))
        """Their indices, in the order of their turns. Most change the rate that another has set."""
        self._last_turn = 0.0
        """The step at which a course has last changed."""
        self._run_turn = 0.0
        """That of the adopted courses. The run may lack earlier steps, which the node repeats."""
        self.knows_paces = not self._counting
        self._knows_epoch_paces = False
        self._job_steps = 0.0
        self._stretch = 1.0
        """The factor by which the job's number of steps has changed since the last step."""
        self.follows = False
        """Whether they are placed. Until the node skips, they stay where the script has them."""
        self._before = self.positions()
        self._has_replaced_moves = False
        self._saved: _Saved | None = None

    def __bool__(self) -> bool:
        return bool(self._counting)

    def positions(self) -> list[int]:
        """Return how often each scheduler has been stepped."""
        return list(map(operator.call, self._positions))

    def take_moves(self) -> tuple[int, ...]:
        """Return how far the script has moved each scheduler since the last call or placing."""
        before = self._before
        self._has_replaced_moves = False
        self._before = self.positions()
        return tuple(map(operator.sub, self._before, before))

    def have_moved(self) -> bool:
        """Whether the script has moved a scheduler since ``take_moves``."""
        return self._has_replaced_moves or self.positions() != self._before

    def adopt(self, state: LoopState) -> None:
        """Continue the courses of another node, if it has as many schedulers."""
        count = len(self._counting)
        if not len(state.paces) == len(state.offsets) == count:
            return
        self._courses = [
            Course(pace, int(not pace), offset)
            for pace, offset in zip(state.paces, state.offsets, strict=True)
        ]
        for index, shift in zip(range(count), state.shifts, strict=False):
            self._courses[index] = replace(self._courses[index], shift=shift)
        for course, pace in zip(self._courses, state.epoch_paces, strict=False):
            course.correct_epoch_pace(pace)
        if sorted(state.order) == sorted(self._order):
            self._order = list(state.order)
        self._last_turn = self._run_turn = state.last_turn
        self.plateaus.adopt(state.plateau_rate)
        self._job_steps = state.iterations / state.accumulation
        self._knows_epoch_paces = bool(state.epoch_paces)
        self.knows_paces = self.follows = True

    def needs_epoch_before(self, states: Sequence[LoopState]) -> bool:
        """Whether a late node with the run's ``states`` cannot tell what an epoch's end does."""
        is_open = (len(each.paces) > 1 and not each.epoch_paces for each in states[-1:])
        return self.has_foreign or (any(is_open) and 0 in states[-1].paces)

    def described_in(self, state: LoopState) -> LoopState:
        """Return ``state`` with the courses, for ``adopt``."""
        courses = self._courses
        if not self.knows_paces:
            return state
        return replace(
            state,
            paces=tuple(course.pace for course in courses),
            offsets=tuple(course.offset for course in courses),
            shifts=tuple(round(course.shift) for course in courses),
            epoch_paces=tuple(course.epoch_pace for course in courses if self._knows_epoch_paces),
            order=tuple(self._order),
            last_turn=round(self._last_turn),
            plateau_rate=self.plateaus.lowered_rate(),
        )

    @property
    def is_undecided(self) -> bool:
        """Whether the script's last step has departed from a pace."""
        return any(course.undecided_since is not None for course in self._courses)

    def expects(self, moves: tuple[int, ...] | None) -> bool:
        """Whether a step with these ``moves`` changes nothing that ``described_in`` reports."""
        if self.plateaus.has_lowered_again():
            return False
        return moves == tuple(course.pace for course in self._courses) and not self.is_undecided

    def set_job_steps(self, steps: float) -> None:
        """Convert the courses to a job of this many steps, as for another batch size."""
        if self._job_steps not in (0, steps):
            factor = steps / self._job_steps
            self._stretch *= factor
            self._last_turn *= factor
            self._run_turn *= factor
            for course in self._courses:
                course.stretch(factor)
        self._job_steps = steps

    def note_step(self, moves: tuple[int, ...], steps: int, epochs: int, *, is_sure: bool) -> bool:
        """Follow the ``moves`` of an ordinary step, the last of these ``steps``.

        Unless the node ``is_sure`` of the size of a step, another pace corrects the earlier one.
        Returns whether the step before had a lone call, which no pace can stand for.
        """
        if self._has_adopted(steps):
            return False
        had_lone_call = False
        is_sure &= self._stretch == 1
        for index, (course, move) in enumerate(zip(self._courses, moves, strict=True)):
            if not self.knows_paces and (move or not course.pace):
                self._assume(course, move)
            elif course.pace and move > 0 and not is_sure:
                course.correct_pace(move)
            else:
                if course.pace:  # it may stem from a gap with skipped steps in it
                    course.correct_pace(max(round(course.pace / max(self._stretch, 1)), 1))
                if move and not course.pace:
                    self._begin_turn(index)
                if course.undecided_since is None and move != course.pace:
                    self._last_turn = steps
                had_lone_call |= course.has_begun_turn and not move
                course.note_step(move, steps, epochs)
        self.knows_paces = True
        self._stretch = 1.0
        return had_lone_call

    def note_odd_step(self, moves: tuple[int, ...]) -> None:
        """Note the ``moves`` of a step of unusual size, if nothing better is known."""
        for course, move in zip(self._courses, moves, strict=True):
            if not self.knows_paces:  # the script may have moved it in skipped steps too
                self._assume(course, min(move, 1))

    def _assume(self, course: Course, pace: int) -> None:
        """Take it that the script has had this ``pace`` since the job's start."""
        course.correct_pace(pace)
        if pace or not self._knows_epoch_paces:
            course.correct_epoch_pace(int(not pace))

    def note_epochs(self, moves: tuple[int, ...], first: int, stop: int, steps: int) -> None:
        """Follow the ``moves`` that the script has made between its passes in two epochs.

        The ``first`` of them ends after this many ``steps``.
        """
        if self._knows_epoch_paces and self._has_adopted(steps):
            return
        for index, (course, move) in enumerate(zip(self._courses, moves, strict=True)):
            if course.pace or course.undecided_since is not None:
                continue  # the move belongs to a step after the pass
            is_by_number = move == stop - first  # ``step`` may get the epoch's number
            pace = max(move, 0) if self.knows_paces and not is_by_number else int(move > 0)
            if pace and not course.epoch_pace:
                self._begin_turn(index)
                course.note_epoch_turn()
            if pace != course.epoch_pace:
                self._last_turn = max(self._last_turn, steps)
            course.change_epoch_pace(pace, first)
        self._knows_epoch_paces = True

    def _has_adopted(self, steps: int) -> bool:
        """Whether the run's courses include what the script does after this many steps."""
        return 0 < steps <= round(self._run_turn)

    @property
    def have_stopped(self) -> bool:
        """Whether the script has stepped one in each step for a while, and no longer does."""
        return any(course.shift > 0 and not course.pace for course in self._courses)

    @property
    def has_lone_epochs(self) -> bool:
        """Whether the script steps a scheduler after some epochs, again and again."""
        return any(course.epoch_turns > 1 for course in self._courses)

    def _begin_turn(self, index: int) -> None:
        self._order.remove(index)
        self._order.append(index)

    def measure_offsets(self, steps: int, epochs: int) -> None:
        """Note that the schedulers are where they belong after this many steps and epochs."""
        for course, position in zip(self._courses, self.positions(), strict=True):
            course.pass_through(position, steps, epochs)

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
        self.plateaus.catch_up()
        if is_sure and (is_ahead or may_repeat or self._has_adopted(steps + 1)):
            self._save()
        elif is_sure:
            self._saved = None

    def _place(self, steps: int, epochs: int) -> bool:
        """Bring the schedulers to their positions. Return whether one is still ahead of that.

        Most schedulers cannot go back, except to the state that was saved. A ``OneCycleLR``
        keeps room for one more step, since it raises beyond its end.
        """
        self._has_replaced_moves = self.have_moved()
        targets = []
        for scheduler, course in zip(self._counting, self._courses, strict=True):
            target = course.at(steps, epochs)
            if isinstance(scheduler, OneCycleLR):
                target = min(target, scheduler.total_steps - max(course.pace, 1))
            targets.append(max(target, 0))
        if self.positions() == targets:
            self._before = targets
            return False
        saved = self._saved
        if saved and any(map(operator.gt, self.positions(), map(max, targets, saved.positions))):
            self._restore(saved)
        for index in self._order:
            scheduler = self._counting[index]
            if position_of(scheduler) != targets[index]:
                move_to(scheduler, targets[index], scheduler.step)
        self._before = self.positions()
        return self._before != targets

    def place_at_end(self, steps: int) -> None:
        """Move the schedulers that count steps on to the job's end, for a last checkpoint."""
        for scheduler, course in zip(self._counting, self._courses, strict=True):
            target = min(course.at(steps, 0), getattr(scheduler, "total_steps", math.inf))
            if course.pace and position_of(scheduler) < target:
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

    def clear(self) -> None:
        """Drop the schedulers, and with them their optimizers."""
        for held in (self.all, self._counting, self._positions, self._courses, self._order):
            held.clear()
        self.plateaus = Plateaus([])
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
