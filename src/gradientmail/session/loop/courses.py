"""Records when a script calls its schedulers, and computes their positions from that.

A node sees only its own steps and epochs. It keeps what it has seen as *phases*, in each of which
the script calls the same schedulers. Between two phases lies a *gap* if the node has skipped the
steps there. A gap counts as part of the phase before it, until another node's record narrows it.
"""

import math
import operator
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple, Self

from gradientmail.features.job.fields import LoopState

FIRST_STEPS = 3
"""Until it has made this many steps, a node may have a wrong idea of the script's steps."""
MOST_PHASES = 8
"""Of earlier phases, a course keeps only the number of calls."""

type Rows = tuple[tuple[int, ...], ...]
"""Phases as ``LoopState`` stores them."""


class CallPhase(NamedTuple):
    """The script was seen to call these schedulers in ``first``, and last before ``stop``."""

    first: int
    stop: int
    called: tuple[bool, ...]


class Course:
    """The script's calls of its schedulers over one unit of a job: its steps, or its epochs."""

    def __init__(self, count: int, *, lasting: int) -> None:
        """A phase with fewer than ``lasting`` units may be an exception, like a missed call."""
        self._lasting = lasting
        self.phases: list[CallPhase] = []
        self.paces = [0] * count
        """How far a unit moves each scheduler that is called in it, or in all if none was seen."""
        self.offsets = [0] * count
        """The calls that no phase stands for."""
        self._are_paces_confirmed = False

    @classmethod
    def of_each_unit(cls, position: int) -> Self:
        """Return the course of one scheduler at ``position``, which is called once in each unit."""
        course = cls(1, lasting=2)
        course.load([1], ())
        course.pass_through([position], 0)
        return course

    @property
    def stop(self) -> int:
        """The number of units up to the last one that was seen."""
        return self.phases[-1].stop if self.phases else 0

    @property
    def called(self) -> tuple[bool, ...]:
        """Which schedulers the script has called in the last unit."""
        return self.phases[-1].called if self.phases else tuple(map(bool, self.paces))

    @property
    def last_moves(self) -> list[int]:
        """How far a unit like the last one moves each scheduler."""
        return list(map(operator.mul, self.paces, self.called))

    def is_lasting(self, phase: CallPhase) -> bool:
        """Whether the phase is more than an exception."""
        return phase.stop - phase.first >= self._lasting

    def _spans(self) -> Iterator[tuple[float, float, tuple[bool, ...]]]:
        """Yield the start, the end and the calls of spans that cover all units without gaps."""
        phases = self.phases
        if not phases:
            yield 0, math.inf, self.called
        start: float = 0
        for number, phase in enumerate(phases):
            end = phases[number + 1].first if phase is not phases[-1] else math.inf
            if number and not self.is_lasting(phase):  # only the next unit shows what goes on
                yield start, phase.stop, phase.called
                start = phase.stop
                if end == math.inf:  # a new call is likely a turn, and a missing one an exception
                    before = phases[number - 1].called
                    is_turn = any(map(operator.gt, phase.called, before))
                    yield start, end, phase.called if is_turn else before
            else:
                yield start, end, phase.called
                start = end

    def calls(self, units: int) -> list[int]:
        """Return how far this many units move each scheduler."""
        calls = self.offsets.copy()
        for start, end, called in self._spans():
            length = int(min(end, units) - min(start, units))
            for index, is_called in enumerate(called):
                calls[index] += is_called * length * self.paces[index]
        return calls

    def first_call(self, index: int) -> float:
        """Return the unit in which the script begins to call a scheduler; infinite for none."""
        return next((start for start, _, called in self._spans() if called[index]), math.inf)

    def doubtful_calls(self, index: int, units: int) -> int:
        """Return how many of a scheduler's ``calls`` lie in the gap in which they have stopped."""
        ends = [number for number, phase in enumerate(self.phases) if phase.called[index]]
        if not ends or self.called[index] or not self.is_lasting(self.phases[-1]):
            return 0
        return self.calls(units)[index] - self.calls(min(units, self.phases[ends[-1]].stop))[index]

    def note(self, unit: int, moves: Sequence[int], *, is_whole: bool, has_gaps: bool) -> None:
        """Record the script's ``moves`` in a unit.

        Unless the unit ``is_whole``, they show only which schedulers are called. Unless the node
        ``has_gaps``, it has made all earlier units itself.
        """
        is_new = unit >= self.stop
        self._note_paces(moves, is_whole=is_whole, is_new=is_new)
        if not is_new:
            return
        phases = self.phases
        called = tuple(move > 0 for move in moves)
        if phases and phases[-1].called == called:
            phases[-1] = phases[-1]._replace(stop=unit + 1)
            return
        if phases and not has_gaps:
            phases[-1] = phases[-1]._replace(stop=unit)
        phases.append(CallPhase(unit if phases or has_gaps else 0, unit + 1, called))
        self._shorten()

    def _note_paces(self, moves: Sequence[int], *, is_whole: bool, is_new: bool) -> None:
        """A pace may stem from a step whose size was a guess, until a second step has it too."""
        for index, (move, pace) in enumerate(zip(moves, self.paces, strict=True)):
            if move <= 0 or (pace and not is_whole):
                continue
            if move == pace:
                self._are_paces_confirmed = True
            elif pace and self._are_paces_confirmed:
                self.offsets[index] += is_new * (move - pace)
            else:
                self.paces[index] = move

    def _shorten(self) -> None:
        """Move an exception that is over, or else a surplus phase, into the offsets."""
        phases = self.phases
        calls = self.calls(self.stop)
        is_back = len(phases) > 2 and phases[-3].called == phases[-1].called
        if is_back and not self.is_lasting(phases[-2]):
            phases[-3:] = [phases[-3]._replace(stop=self.stop)]
        elif len(phases) > MOST_PHASES:
            phases[:2] = [phases[1]._replace(first=0)]
        self.pass_through(calls, self.stop)

    def pass_through(self, calls: Sequence[int], units: int) -> None:
        """Set the offsets so that this many units have these ``calls``."""
        for index, (wanted, own) in enumerate(zip(calls, self.calls(units), strict=True)):
            self.offsets[index] += wanted - own

    def fill(self, other: Self, units: int) -> None:
        """Narrow the gaps in the first ``units`` by what another node has seen in them.

        An exception belongs to the node that has had it, so it begins no phase here.
        """
        phases = self.phases
        for theirs in other.phases:
            for number in range(len(phases) + 1):
                before = phases[number - 1] if number else None
                after = phases[number] if number < len(phases) else None
                first = max(theirs.first, before.stop if before else 0)
                stop = min(theirs.stop, after.first if after else units)
                if first >= stop:
                    continue
                if before and self._extends(before, theirs):
                    phases[number - 1] = before._replace(stop=stop)
                elif after and self._extends(after, theirs):
                    phases[number] = after._replace(first=first)
                elif other.is_lasting(theirs):
                    phases.insert(number, CallPhase(first, stop, theirs.called))
                break
        self.paces = [own or theirs for own, theirs in zip(self.paces, other.paces, strict=True)]

    def _extends(self, own: CallPhase, theirs: CallPhase) -> bool:
        """Whether to join two nodes' phases. One missed call on each node is not a new phase."""
        return own.called == theirs.called and (self.is_lasting(own) or self.is_lasting(theirs))

    def stretch(self, factor: float) -> None:
        """Convert the course to a job with this many times as many units."""
        self.phases = [
            CallPhase(round(first * factor), round(stop * factor), called)
            for first, stop, called in self.phases
        ]

    def forget(self) -> None:
        """Keep only the paces of the last unit, and take them for a guess."""
        self.paces = self.last_moves
        self.phases = []
        self.offsets = [0] * len(self.paces)
        self._are_paces_confirmed = False

    def assume_paces(self, paces: Sequence[int]) -> None:
        """Take these paces for a guess, unless a unit has been seen."""
        if not self.phases:
            self.paces = list(paces)

    def clear_pace(self, index: int) -> None:
        """Note that a unit does not move this scheduler after all."""
        self.paces[index] = 0

    def rows(self) -> Rows:
        """Return the phases, for ``load``."""
        return tuple((first, stop, *map(int, called)) for first, stop, called in self.phases)

    def load(self, paces: Sequence[int], rows: Rows) -> None:
        """Take over a stored course, as far as it has as many schedulers."""
        count = len(self.paces)
        if len(paces) == count:
            self.paces = [max(pace, 0) for pace in paces]
            fitting = (row for row in rows if len(row) == 2 + count)
            self.phases = [CallPhase(row[0], row[1], tuple(map(bool, row[2:]))) for row in fitting]


class Courses:
    """The script's calls in its steps and after its epochs. A scheduler's position is their sum.

    Until an epoch has ended, a scheduler that no step moves is taken to be one for epochs.
    """

    def __init__(self, count: int) -> None:
        self.count = count
        self.steps = Course(count, lasting=2)
        self.epochs = Course(count, lasting=1)
        self.is_known = not count
        """Whether this node or another has seen a step."""
        self.job_steps = 0.0
        """The job's length in the steps that the course counts; 0 if they have no one size."""
        self._epoch_turns = [0] * count
        """How often the script has begun again to call each scheduler after an epoch."""
        self._assume_epoch_paces()

    @classmethod
    def read(cls, state: LoopState, count: int, job_steps: float) -> Self | None:
        """Return another node's courses in this one's steps; None if it has other schedulers."""
        if not len(state.paces) == len(state.offsets) == count:
            return None
        courses = cls(count)
        courses._load(state, job_steps)
        return courses

    def _load(self, state: LoopState, job_steps: float) -> None:
        self.steps.load(state.paces, state.phases)
        self.steps.pass_through(state.offsets, 0)
        self.epochs.load(state.epoch_paces, state.epoch_phases)
        self._assume_epoch_paces()
        self.is_known = True
        self.job_steps = job_steps
        has_steps = job_steps and state.iterations and not state.stride
        factor = job_steps * state.accumulation / state.iterations if has_steps else 1
        if not math.isclose(factor, 1) and self.steps.stop < FIRST_STEPS:
            self.steps.forget()  # that node has more likely mistaken the size of its steps
        self.steps.stretch(factor)

    def set_job_steps(self, steps: float) -> bool:
        """Note the job's length. If it changes, forget the steps seen so far, and return True."""
        has_changed = self.job_steps not in (0, steps)
        self.job_steps = steps
        if has_changed:
            self.steps.forget()
        return has_changed

    def described_in(self, state: LoopState) -> LoopState:
        """Return ``state`` with the courses, for ``read``."""
        if not self.is_known:
            return state
        return replace(
            state,
            paces=tuple(self.steps.paces),
            offsets=tuple(map(sum, zip(self.steps.offsets, self.epochs.offsets, strict=True))),
            phases=self.steps.rows(),
            epoch_paces=tuple(self.epochs.paces if self.epochs.phases else ()),
            epoch_phases=self.epochs.rows(),
        )

    def _assume_epoch_paces(self) -> None:
        self.epochs.assume_paces([int(not pace) for pace in self.steps.paces])

    def positions(self, steps: int, epochs: int) -> list[int]:
        """Return each scheduler's position after this many steps and epochs."""
        return list(map(sum, zip(self.steps.calls(steps), self.epochs.calls(epochs), strict=True)))

    def pass_through(self, positions: Sequence[int], steps: int, epochs: int) -> None:
        """Note that the schedulers belong at these ``positions`` after these steps and epochs."""
        by_epochs = self.epochs.calls(epochs)
        calls = [position - each for position, each in zip(positions, by_epochs, strict=True)]
        self.steps.pass_through(calls, steps)

    def first_call(self, index: int, epoch_steps: float) -> float:
        """Return after how many steps the script first calls a scheduler; infinite if never."""
        return min(self.steps.first_call(index), (self.epochs.first_call(index) + 1) * epoch_steps)

    def note_step(self, step: int, moves: Sequence[int], *, is_whole: bool, has_gaps: bool) -> bool:
        """Record a step. Return whether the one before had a lone call, which is no phase."""
        had_lone_call = False
        phases = self.steps.phases
        if len(phases) > 1 and not self.steps.is_lasting(phases[-1]) and step >= self.steps.stop:
            calls = zip(phases[-2].called, phases[-1].called, moves, strict=True)
            had_lone_call = any(last and not (before or now > 0) for before, last, now in calls)
        for index, move in enumerate(moves):
            if move > 0 and not self.is_known:  # its calls between passes were those of steps
                self.epochs.clear_pace(index)
        self.steps.note(step, moves, is_whole=is_whole, has_gaps=has_gaps)
        self.is_known = True
        self._assume_epoch_paces()
        return had_lone_call

    def note_epoch(self, epoch: int, moves: Sequence[int], *, has_gaps: bool) -> None:
        """Record the end of an epoch. A scheduler for steps may have had a step after the pass."""
        own = [move * (not each) for move, each in zip(moves, self.steps.called, strict=True)]
        self.epochs.assume_paces([0] * self.count)
        if self.epochs.phases and epoch >= self.epochs.stop:
            for index, was_called in enumerate(self.epochs.called):
                self._epoch_turns[index] += own[index] > 0 and not was_called
        self.epochs.note(epoch, own, is_whole=True, has_gaps=has_gaps)

    def fill(self, other: Self, steps: int, epochs: int) -> None:
        """Take what another node has seen in the steps and epochs that this one has skipped."""
        self.steps.fill(other.steps, steps)
        if other.epochs.phases:
            self.epochs.assume_paces([0] * self.count)
            self.epochs.fill(other.epochs, epochs)
        self._assume_epoch_paces()

    @property
    def is_undecided(self) -> bool:
        """Whether only the next step shows if the last one has begun a phase."""
        lasting = list(map(self.steps.is_lasting, self.steps.phases[-2:]))
        return lasting in ([False], [True, False]) and bool(self.count)

    @property
    def resting(self) -> list[bool]:
        """Which schedulers the script calls neither in its steps nor after its epochs."""
        steps = self.steps
        is_sure = not steps.phases or steps.is_lasting(steps.phases[-1])
        calls = zip(steps.paces, steps.called, self.epochs.called, strict=True)
        return [not (now or after or (pace and not is_sure)) for pace, now, after in calls]

    @property
    def have_stopped(self) -> bool:
        """Whether the script has called a scheduler in its steps, and no longer does."""
        calls = zip(self.steps.paces, self.steps.called, strict=True)
        return any(pace and not is_called for pace, is_called in calls)

    @property
    def has_lone_epochs(self) -> bool:
        """Whether the script calls a scheduler after some epochs, again and again."""
        return max(self._epoch_turns, default=0) > 1
