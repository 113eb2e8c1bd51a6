"""Learns how many batches and scheduler steps a script makes in an ordinary optimizer step.

One step proves nothing: a ``GradScaler`` may have skipped some before it, and the first step of a
pass may include what the script does once per epoch. So two steps in a row must agree.
"""

from statistics import fmean
from typing import NamedTuple

from gradientmail.session.loop.timeline import Rest, Timeline

MOST_OBSERVED = 12
"""If no two of this many steps in a row agree, their mean stands for the usual step."""


class Step(NamedTuple):
    """What the script did from one optimizer step to the next."""

    iterations: int
    """Those of the present pass."""
    moves: tuple[float, ...]
    """How far it moved each of its schedulers."""


class StepPattern:
    """A script's gradient accumulation, and how far it steps its schedulers per optimizer step.

    Both are learned by observing the script, and are needed to skip the steps of other nodes.
    """

    def __init__(self, accumulation: int | None, *, has_schedulers: bool) -> None:
        """``accumulation`` is the number of iterations in a step, if the user has stated it."""
        self.stated = accumulation
        self.accumulation = accumulation or 1
        """The iterations in a step. It is a guess until it is stated or ``usual`` is known."""
        self.usual = Step(accumulation, ()) if accumulation and not has_schedulers else None
        self.holds = self.usual is not None
        """Whether the last step was a ``usual`` one, so that the next ones will be too."""
        self.rest = Rest.LEFT_OVER if accumulation is None else Rest.STEPPED
        self._observed: list[Step] = []
        self._is_mean = False

    @property
    def knows_accumulation(self) -> bool:
        """Whether ``accumulation`` is more than a guess."""
        return self.stated is not None or self.usual is not None

    def steps_before(self, timeline: Timeline, iteration: int) -> int:
        """Return the number of optimizer steps that one machine makes before ``iteration``."""
        return timeline.steps_before(iteration, self.accumulation, self.rest)

    def adopt(self, accumulation: int, rest: Rest) -> None:
        """Begin with what another node has learned, unless the script has stated it."""
        if self.stated is None and accumulation > 1:
            self.accumulation = accumulation
            self.rest = rest

    def guess(self) -> None:
        """Take the accumulation from a single step, since the job ends before a second one."""
        if self._observed and not self.knows_accumulation:
            self.accumulation = self._observed[-1].iterations

    def note_rest(self, rest: Rest) -> None:
        """Note what the script has done with the last batches of an epoch."""
        self.rest = rest

    def observe(self, step: Step, *, is_evidence: bool) -> None:
        """Note a step. Unless it ``is_evidence``, it can only confirm the usual step."""
        if is_evidence and step != self.usual:
            self._learn(step)
        elif is_evidence and not self._is_mean:
            self._observed.clear()
        self.holds = self._is_mean or step == self.usual

    def _learn(self, step: Step) -> None:
        observed = self._observed
        if self._is_mean:
            return
        observed.append(step)
        if observed[-2:] == [step, step]:
            self.usual = step
            observed.clear()
        elif len(observed) == MOST_OBSERVED:
            moves = zip(*(each.moves for each in observed), strict=True)
            self.usual = Step(min(each.iterations for each in observed), tuple(map(fmean, moves)))
            self._is_mean = True
        if self.usual is not None and self.stated is None:
            self.accumulation = self.usual.iterations
