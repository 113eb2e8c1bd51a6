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
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, Protocol, runtime_checkable

from torch import Tensor
from torch.optim.lr_scheduler import LambdaLR, LRScheduler, OneCycleLR, ReduceLROnPlateau

from gradientmail.events.reporting import logger
from gradientmail.exchange.records import LoopState
from gradientmail.session.job.progress import JobProgress
from gradientmail.session.loop.courses import Courses
from gradientmail.session.loop.rates import innermost

KEPT_STEPS = 3
"""At the job's end, a loop goes back over its last step, and over the batches after that."""
KEPT_SKIPS = 32
"""The other nodes' records of a turn arrive before a node has skipped this many times."""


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


class Moment(NamedTuple):
    """A point of the job: the steps and the epochs that lie before it."""

    steps: int
    epochs: int


class Plateaus:
    """The script's ``ReduceLROnPlateau`` schedulers, whose decisions no other node can repeat.

    A late node takes the result instead: the rate of the first one's first parameter group.
    """

    def __init__(self, schedulers: list[Any]) -> None:
        self._schedulers = schedulers
        self._highest = self._rate()
        self._run_rate = 0.0
        """The run's rate, until this node has caught up with it."""

    def _rate(self) -> float:
        return rate_of(self._schedulers[0].optimizer) if self._schedulers else 0.0

    def lowered_rate(self) -> float:
        """Return the rate if it is below its peak, and otherwise 0."""
        rate = self._rate()
        self._highest = max(self._highest, rate)
        return rate if rate < self._highest else 0.0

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
    """The schedulers that were passed to ``Session``, and the ``Courses`` of the script's calls.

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
        self.steered = {id(innermost(scheduler.optimizer)) for scheduler in found}
        """The ``id`` of each optimizer that has one of the schedulers."""
        self.courses = Courses(len(self._counting))
        self._job_epochs = 0
        self.follows = False
        """Whether they are placed. Until the node skips, they stay where the script has them."""
        self._before = self.positions()
        self._has_replaced_moves = False
        self._before_steps = deque[_Saved](maxlen=KEPT_STEPS)
        """The states to return to if the script repeats one of its last steps."""
        self._first: _Saved | None = None
        """The state with which the node has joined."""
        self._before_skips = deque[_Saved](maxlen=KEPT_SKIPS)
        """The states to return to if the script turns out to have stopped in the skipped steps."""
        self._states_read: Sequence[LoopState] = ()
        self._warmup_ends: dict[tuple[int, int], int | None] = {}

    def __bool__(self) -> bool:
        return bool(self._counting)

    def positions(self) -> list[int]:
        """Return how often each scheduler has been stepped."""
        return list(map(position_of, self._counting))

    def take_moves(self) -> tuple[int, ...]:
        """Return how far the script has moved each scheduler since the last call or placing."""
        before = self._before
        self._has_replaced_moves = False
        self._before = self.positions()
        return tuple(round(now - then) for now, then in zip(self._before, before, strict=True))

    def have_moved(self) -> bool:
        """Whether the script has moved a scheduler since ``take_moves``."""
        return self._has_replaced_moves or self.positions() != self._before

    def have_moved_as_before(self) -> bool:
        """Whether the script's calls since ``take_moves`` are those of its last step."""
        course = self.courses.steps
        usual = map(operator.mul, course.paces, course.called)
        return self.courses.is_known and self.positions() == list(
            map(operator.add, self._before, usual)
        )

    def start(self, states: Sequence[LoopState], job_epochs: int) -> None:
        """Begin with the schedulers as the script has left them, and with the run's ``states``."""
        self.take_moves()  # the script may have loaded a checkpoint
        self._job_epochs = job_epochs
        self._first = self._state()
        self._adopt(states)

    def _adopt(self, states: Sequence[LoopState]) -> None:
        """Continue the courses of the newest state that has as many schedulers."""
        own = self.courses
        for state in reversed(states):
            if courses := Courses.read(state, own.count, own.job_steps):
                self.courses = courses
                self.plateaus.adopt(state.plateau_rate)
                self.follows = True
                return

    def set_job_steps(self, steps: float, states: Sequence[LoopState]) -> None:
        """Note the job's length. If it changes, the node has seen its steps under wrong numbers."""
        courses = self.courses
        has_changed = courses.job_steps not in (0, steps)
        courses.job_steps = steps
        if has_changed:
            courses.steps.forget()
            self._states_read = ()
            self._adopt(states if self.follows else ())

    def needs_epoch_before(self, states: Sequence[LoopState]) -> bool:
        """Whether a late node with the run's ``states`` cannot tell what an epoch's end does."""
        is_open = (len(each.paces) > 1 and not each.epoch_paces for each in states[-1:])
        return self.has_foreign or (any(is_open) and 0 in states[-1].paces)

    def described_in(self, state: LoopState) -> LoopState:
        """Return ``state`` with what another node needs to place its schedulers."""
        return self.courses.described_in(replace(state, plateau_rate=self.plateaus.lowered_rate()))

    # Following the script

    def note_step(self, after: Moment, *, is_whole: bool) -> bool:
        """Record the script's calls in the step that has led to ``after``.

        Returns whether the step before had a lone call, which the session cannot repeat.
        """
        step = max(after.steps - 1, 0)
        had_lone_call = self.courses.note_step(
            step, self.take_moves(), is_whole=is_whole, has_gaps=self.follows
        )
        if not self.follows:
            self.courses.pass_through(list(map(round, self._before)), *after)
        return had_lone_call

    def note_skipped_step(self, after: Moment) -> None:
        """Record the calls in a step that a ``GradScaler`` has skipped, if it has had any."""
        if self.positions() != self._before:
            self.note_step(after, is_whole=True)
            self._has_replaced_moves = True

    def note_epochs(self, first: int, stop: int) -> None:
        """Record the script's calls between its passes in the epochs ``first`` and ``stop``."""
        is_unsure = not self.courses.is_known  # the calls may be those of skipped steps
        moves = [
            1 if move > 0 and (is_unsure or move == stop - first) else move  # as in ``step(epoch)``
            for move in self.take_moves()
        ]
        self.courses.note_epoch(first, moves, has_gaps=self.follows)

    # Placing

    def begin_to_follow(self) -> None:
        """From now on, place the schedulers in each step."""
        self.follows = True

    def follow(
        self, now: Moment, states: Sequence[LoopState], *, is_sure: bool, may_repeat: bool
    ) -> None:
        """Place the schedulers for the next step, and keep a state that they may have to return to.

        Until the node ``is_sure`` of its steps, that is the state before it first placed them.
        ``states`` are the other nodes' records of their loops.
        """
        if not (self.follows and (is_sure or self._before_steps)):
            self._before_steps.append(self._state())
        if not self.follows:
            return
        self._has_replaced_moves = self.have_moved()
        self._read(states, now)
        is_ahead = self._place(now)
        self.plateaus.catch_up()
        is_recorded = now.steps < self.courses.steps.stop  # and its calls are in the offsets
        if is_sure and (is_ahead or may_repeat or is_recorded):
            self._before_steps.append(self._state())
        elif is_sure:
            self._before_steps.clear()

    def _read(self, states: Sequence[LoopState], now: Moment) -> None:
        """Take what the other nodes have seen in the steps and epochs that this one has skipped."""
        if not self.courses.is_known:
            self._adopt(states)
        courses = self.courses
        if states == self._states_read and now.steps <= courses.steps.stop:
            return
        self._states_read = states
        for state in states:
            if other := Courses.read(state, courses.count, courses.job_steps):
                courses.fill(other, *now)

    def _targets(self, now: Moment) -> list[int]:
        """Return the positions at which the schedulers belong.

        A ``OneCycleLR`` keeps room for one more step, since it raises beyond its end.
        """
        courses = self.courses
        targets = courses.positions(*now)
        for index, scheduler in enumerate(self._counting):
            if (end := self._unseen_warmup_end(index, targets[index], now)) is not None:
                targets[index] = end
            if isinstance(scheduler, OneCycleLR):
                room = max(courses.steps.paces[index], 1)
                targets[index] = min(targets[index], scheduler.total_steps - room)
        return [max(target, 0) for target in targets]

    def _unseen_warmup_end(self, index: int, target: int, now: Moment) -> int | None:
        """Return where a warmup has ended, if no node has seen that; else None.

        Of the positions that are possible, it is the one closest to the base rate.
        """
        steps, epochs = self.courses.steps, self.courses.epochs
        doubtful = steps.doubtful_calls(index, now.steps) + epochs.doubtful_calls(index, now.epochs)
        if doubtful:
            end = self._warmup_end(index, target)
            return None if end is None else max(end, target - doubtful)
        is_called = steps.paces[index] or (epochs.phases and epochs.paces[index])
        if is_called or not (steps.phases and steps.phases[0].first):
            return None
        end = self._warmup_end(index, steps.phases[0].first)  # it may be over before any record
        may_count_epochs = not epochs.phases and (end or 0) <= self._job_epochs
        return None if may_count_epochs else end

    def _warmup_end(self, index: int, most: int) -> int | None:
        """Return the position up to ``most`` at which a scheduler has risen to its base rate."""
        scheduler = self._counting[index]
        if self._first is None or not isinstance(scheduler, LRScheduler):
            return None
        if (index, most) not in self._warmup_ends:
            present = self._state()
            self._restore(self._first)
            self._warmup_ends[index, most] = _rise_to_base_rate(scheduler, most)
            self._restore(present)
        return self._warmup_ends[index, most]

    def _place(self, now: Moment) -> bool:
        """Bring the schedulers to their positions. Return whether one is still ahead of that.

        Most schedulers cannot go back, except to a state that was saved.
        """
        targets = self._targets(now)
        if self.positions() != targets:
            self._go_back(targets)
            for index in sorted(range(len(targets)), key=lambda each: self._turn(each, now)):
                scheduler = self._counting[index]
                if position_of(scheduler) != targets[index]:
                    move_to(scheduler, targets[index], scheduler.step)
        self._before = self.positions()
        return self._before != targets

    def _go_back(self, targets: list[int]) -> None:
        """Restore a state from which the schedulers can go forward to their ``targets``."""
        positions = self.positions()
        is_off = map(operator.ne, positions, targets)
        wrong = list(map(operator.and_, is_off, self.courses.resting))
        first = self._first
        is_missed = map(operator.eq, positions, first.positions) if first else ()
        is_behind = map(operator.lt, positions, targets)
        if any(map(all, zip(wrong, is_missed, is_behind, strict=False))):
            state = first  # a turn that the node has missed goes before those that it has made
        elif all(map(operator.le, positions, targets)):
            self._before_skips.append(self._state())
            return
        else:
            state = self._state_before(targets, [*self._before_skips] if any(wrong) else [])
        if state is not None and state.positions != positions:
            self.plateaus.adopt(self.plateaus.lowered_rate())
            self._restore(state)

    def _state_before(self, targets: list[int], earlier: list[_Saved]) -> _Saved | None:
        """Return the newest state that is not past the ``targets``, or else one that is closer."""
        for state in reversed([*earlier, *self._before_steps]):
            if all(map(operator.le, state.positions, targets)):
                return state
        closer = (
            state
            for state in self._before_steps
            if any(map(operator.gt, self.positions(), map(max, targets, state.positions)))
        )
        return next(closer, None)

    def _turn(self, index: int, now: Moment) -> float:
        """Order them as the script does, since most change the rate that another has set."""
        first = self.courses.first_call(index, self.courses.job_steps / (self._job_epochs or 1))
        target = self.courses.positions(*now)[index]
        is_unseen = first == math.inf or self._unseen_warmup_end(index, target, now) is not None
        return -1 if is_unseen else first

    def place_at_end(self, steps: int) -> None:
        """Move the schedulers that count steps on to the job's end, for a last checkpoint."""
        course = self.courses.steps
        targets = self.courses.positions(steps, 0)
        for scheduler, target, is_called in zip(
            self._counting, targets, course.called, strict=True
        ):
            end = min(target, getattr(scheduler, "total_steps", target))
            if is_called and position_of(scheduler) < end:
                move_to(scheduler, end, scheduler.step)

    def _state(self) -> _Saved:
        groups = [group for each in self._counting for group in each.optimizer.param_groups]
        return _Saved(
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
        self.all.clear()
        self._counting.clear()
        self._before.clear()
        self.courses = Courses(0)
        self.plateaus = Plateaus([])
        self._first = None
        self._before_steps.clear()
        self._before_skips.clear()


def _rise_to_base_rate(scheduler: LRScheduler, most: int) -> int | None:
    """Step a warmup until it has its base rate, and return that position; None if it is none."""
    base = float(scheduler.optimizer.param_groups[0].get("initial_lr", 0)) * (1 - 1e-6)
    rate = first = float(scheduler.get_last_lr()[0])
    while first <= rate < base and scheduler.last_epoch < most:
        move_to(scheduler, scheduler.last_epoch + 1, scheduler.step)
        rate = float(scheduler.get_last_lr()[0])
    return scheduler.last_epoch if first < base <= rate else None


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
