"""``Schedulers``: puts the schedulers of a script's loop where one machine would have them.

The script keeps stepping its schedulers. ``Courses`` records those calls, and gives the positions
after the steps and epochs that the node has skipped. A ``Placer`` moves the schedulers there.
"""

import inspect
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple, Protocol, runtime_checkable

from torch.optim.lr_scheduler import OneCycleLR, ReduceLROnPlateau

from gradientmail.features.job.fields import LoopState
from gradientmail.session.loop.courses import Course, Courses
from gradientmail.session.loop.optimizer_settings import stepping
from gradientmail.session.loop.placer import Placer
from gradientmail.session.loop.plateaus import Plateaus
from gradientmail.session.loop.schedulers import move_to, position_of


@runtime_checkable
class _Stepped(Protocol):
    """What every scheduler has, whichever library it is from."""

    optimizer: Any
    step: Callable[..., object]


class Moment(NamedTuple):
    """A point of the job, by what lies before it."""

    steps: int
    epochs: int
    steps_in_epoch: int


class Schedulers:
    """The schedulers that a script has given its session, for the whole job or for one epoch.

    Its truth value is False if none of them counts steps, which ``ReduceLROnPlateau`` does not.
    """

    def __init__(self, given: Iterable[Any]) -> None:
        """Raise ``TypeError`` for an object that is no scheduler."""
        found = [_unwrapped(scheduler) for scheduler in given]
        self.all = found
        """Those for the whole job."""
        plateaus = [each for each in found if isinstance(each, ReduceLROnPlateau)]
        self.plateaus = Plateaus(plateaus)
        counting = [each for each in found if position_of(each) is not None]
        self.has_foreign = len(plateaus) + len(counting) < len(found)
        """Whether one cannot be placed, so that only the script can set its rate."""
        self.steered = set(map(id, stepping(scheduler.optimizer for scheduler in found)))
        """The ``id`` of each optimizer that has one of the schedulers."""
        self.courses = Courses(len(counting))
        self._courses_in_epoch: list[Course] = []
        """One for each scheduler of the present epoch. They come last in the placer's list."""
        self._placer = self._job_placer = Placer(counting)
        self._job_epochs = 0
        self.follows = False
        """Whether they are placed. Until the node skips, they stay where the script has them."""
        self._before = self.positions()
        self._has_replaced_moves = False
        self._states_read: Sequence[LoopState] = ()

    def __bool__(self) -> bool:
        return bool(self._placer.schedulers)

    def positions(self) -> list[int]:
        """Return how often each scheduler has been stepped."""
        return self._placer.positions()

    def clear(self) -> None:
        """Drop the schedulers, and with them their optimizers."""
        for held in (self.all, self._before, self._courses_in_epoch):
            held.clear()
        self.courses = Courses(0)
        self.plateaus = Plateaus([])
        self._placer = self._job_placer = Placer([])

    # Schedulers for one epoch

    def add_for_epoch(self, given: Any) -> None:
        """Follow a scheduler that the script steps in each step of the present epoch."""
        scheduler = given if position_of(given) is not None else getattr(given, "scheduler", given)
        if position_of(scheduler) is None:
            raise TypeError(
                f"scheduler must be a torch LRScheduler that counts its steps, not {given!r:.80}"
            )
        if scheduler in self._placer.schedulers:
            return
        self._courses_in_epoch.append(Course.of_each_unit(position_of(scheduler)))
        self._placer = Placer([*self._placer.schedulers, scheduler])
        self._before.append(position_of(scheduler))
        self.steered.update(map(id, stepping([scheduler.optimizer])))

    def catch_up_in_epoch(self, now: Moment) -> None:
        """Give the epoch's schedulers the skipped calls, since later epochs keep their rate."""
        if not (self.follows and self._courses_in_epoch):
            return
        count = self.courses.count
        targets = list(map(max, self._targets(now), self.positions()))
        self._placer.advance(targets, range(count, len(targets)))
        self._before[count:] = targets[count:]

    def drop_for_epoch(self) -> None:
        """Stop following the schedulers of the epoch that has ended."""
        self._courses_in_epoch.clear()
        self._placer = self._job_placer
        del self._before[self.courses.count :]

    # What the run has recorded

    def start(self, states: Sequence[LoopState], job_epochs: int) -> None:
        """Begin with the schedulers as the script has left them, and with the run's ``states``."""
        self.take_moves()  # the script may have loaded a checkpoint
        self._job_epochs = job_epochs
        self._job_placer.keep_first()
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
        if self.courses.set_job_steps(steps):
            self._states_read = ()
            self._adopt(states if self.follows else ())

    def needs_epoch_before(self, states: Sequence[LoopState]) -> bool:
        """Whether a late node with the run's ``states`` cannot tell what an epoch's end does."""
        recorded = [state for state in states if state.paces]
        if not recorded:  # those of one optimizer may take turns
            return self.has_foreign or self.courses.count > len(self.steered)
        last = recorded[-1]
        return self.has_foreign or (
            len(last.paces) > 1 and 0 in last.paces and not last.epoch_paces
        )

    def described_in(self, state: LoopState) -> LoopState:
        """Return ``state`` with what another node needs to place its schedulers."""
        return self.courses.described_in(replace(state, plateau_rate=self.plateaus.lowered_rate()))

    def _read(self, states: Sequence[LoopState], now: Moment) -> None:
        """Take what the other nodes have seen in the steps and epochs that this one has skipped."""
        if not self.courses.is_known:
            self._adopt(states)
        courses = self.courses
        has_skipped = now.steps > courses.steps.stop
        if not courses.count or (states == self._states_read and not has_skipped):
            return
        self._states_read = states
        for state in states:
            if other := Courses.read(state, courses.count, courses.job_steps):
                courses.fill(other, now.steps, now.epochs)

    # What the script does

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
        courses = self.courses.steps, *self._courses_in_epoch
        usual = [move for course in courses for move in course.last_moves]
        expected = [then + move for then, move in zip(self._before, usual, strict=True)]
        return self.courses.is_known and self.positions() == expected

    def note_step(self, after: Moment, *, is_whole: bool) -> bool:
        """Record the script's calls in the step that has led to ``after``.

        Returns whether the step before had a lone call, which the session cannot repeat.
        """
        count = self.courses.count
        moves = self.take_moves()
        for course, move in zip(self._courses_in_epoch, moves[count:], strict=True):
            step = max(after.steps_in_epoch - 1, 0)
            course.note(step, [move], is_whole=is_whole, has_gaps=self.follows)
        had_lone_call = self.courses.note_step(
            max(after.steps - 1, 0), moves[:count], is_whole=is_whole, has_gaps=self.follows
        )
        if is_whole and not self.follows:
            positions = list(map(round, self._before[:count]))
            self.courses.pass_through(positions, after.steps, after.epochs)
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
            for move in self.take_moves()[: self.courses.count]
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
        placer = self._placer
        if not (self.follows and (is_sure or placer.has_kept_step)):
            placer.keep_step()
        if not self.follows:
            return
        self._has_replaced_moves = self.have_moved()
        self._read(states, now)
        targets = self._targets(now)
        if self.positions() != targets:
            self._place(targets, now)
        self._before = self.positions()
        self.plateaus.catch_up()
        is_recorded = now.steps < self.courses.steps.stop  # and its calls are in the offsets
        if is_sure and (self._before != targets or may_repeat or is_recorded):
            placer.keep_step()
        elif is_sure:
            placer.forget_steps()

    def _targets(self, now: Moment) -> list[int]:
        """Return the positions at which the schedulers belong.

        A ``OneCycleLR`` keeps room for one more step, since it raises beyond its end.
        """
        targets = self.courses.positions(now.steps, now.epochs)
        ends = [self._unseen_warmup_end(index, at, now) for index, at in enumerate(targets)]
        targets = [at if end is None else end for at, end in zip(targets, ends, strict=True)]
        paces = self.courses.steps.paces.copy()
        for course in self._courses_in_epoch:
            targets += course.calls(now.steps_in_epoch)
            paces += course.paces
        for index, scheduler in enumerate(self._placer.schedulers):
            if isinstance(scheduler, OneCycleLR):
                targets[index] = min(targets[index], scheduler.total_steps - max(paces[index], 1))
        return [max(target, 0) for target in targets]

    def _unseen_warmup_end(self, index: int, target: int, now: Moment) -> int | None:
        """Return where a warmup has ended, if no node has seen that; else None.

        Of the positions that are possible, it is the one closest to the base rate.
        """
        steps = self.courses.steps
        epochs = self.courses.epochs
        doubtful = steps.doubtful_calls(index, now.steps) + epochs.doubtful_calls(index, now.epochs)
        if doubtful:
            end = self._job_placer.warmup_end(index, target)
            return None if end is None else max(end, target - doubtful)
        is_called = steps.paces[index] or (epochs.phases and epochs.paces[index])
        if is_called or not (steps.phases and steps.phases[0].first):
            return None
        end = self._job_placer.warmup_end(index, steps.phases[0].first)  # before any record
        may_count_epochs = not epochs.phases and (end or 0) <= self._job_epochs
        return None if may_count_epochs else end

    def _place(self, targets: list[int], now: Moment) -> None:
        """Bring the schedulers to their ``targets``, in the order of their turns."""
        courses = self.courses
        lowered = self.plateaus.lowered_rate()
        positions = self.positions()
        self._placer.go_back(targets, courses.resting + [False] * len(self._courses_in_epoch))
        if self.positions() != positions:
            self.plateaus.adopt(lowered)
        turns = [math.inf] * len(targets)
        for index, target in enumerate(courses.positions(now.steps, now.epochs)):
            first = courses.first_call(index, courses.job_steps / (self._job_epochs or 1))
            is_unseen = first == math.inf or self._unseen_warmup_end(index, target, now) is not None
            turns[index] = -1 if is_unseen else first
        self._placer.advance(targets, sorted(range(len(targets)), key=turns.__getitem__))

    def place_at_end(self, steps: int) -> None:
        """Move the schedulers that count steps on to the job's end, for a last checkpoint."""
        targets = self.courses.positions(steps, 0)
        for index, scheduler in enumerate(self._job_placer.schedulers):
            end = min(targets[index], getattr(scheduler, "total_steps", targets[index]))
            if self.courses.steps.called[index] and position_of(scheduler) < end:
                move_to(scheduler, end, scheduler.step)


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
