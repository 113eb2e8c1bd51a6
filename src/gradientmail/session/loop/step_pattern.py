"""Measures how many iterations a script makes in an optimizer step.

To a hook, a step that a ``GradScaler`` skips looks like accumulated batches. But a skipped step
only lengthens the gap between two others, so the accumulation is the *smallest common* gap. A rare
short one is no accumulation: ``if index % 4 == 0`` makes its first step after one batch.
"""

import math
from collections import Counter, deque
from dataclasses import replace

from gradientmail.session.loop.timeline import Rest, Timeline

RECENT_STEPS = 64
MOST_UNUSUAL = 16
"""No ``GradScaler`` lengthens more of the recent gaps than this."""


class StepCount:
    """Counts the job's optimizer steps where the timeline cannot, as they have no one size.

    It counts the node's own steps. Skipped iterations count as steps of the recent size.
    """

    def __init__(self, position: int, steps: float, gap: float) -> None:
        """The job has had these ``steps`` at this ``position``, of ``gap`` iterations each."""
        self._position = position
        self._steps = steps
        self._gaps = deque([gap], MOST_UNUSUAL)

    def before(self, position: int) -> float:
        """Return the steps at ``position``, at which one of this node's steps begins or ends."""
        return self._steps + (position - self._position) * len(self._gaps) / sum(self._gaps)

    def add(self, position: int, gap: int) -> None:
        """Count a step of ``gap`` iterations, which ends at ``position``."""
        self._steps = self.before(position - gap) + 1
        self._position = position
        self._gaps.append(max(gap, 1))


class StepPattern:
    """Counts the iterations between a script's optimizer steps, and fits a ``Timeline`` to them."""

    def __init__(self, *, is_stated: bool, is_adopted: bool) -> None:
        self.is_stated = is_stated
        """Whether the script has stated its accumulation."""
        self.is_adopted = is_adopted
        """Whether the timeline begins with a likely accumulation, which holds for one step."""
        self._is_fixed = False
        self.gap = 0
        """The iterations since the last step, including the current one."""
        self.open = 0
        """Those of them that are in the current pass."""
        self._is_first_of_pass = False
        self.steps = 0
        self._smallest = 0
        """The smallest gap that is at least half as frequent as any other."""
        self._gaps = Counter[int]()
        self._measured: int | None = None
        """What the open iterations count as in ``_gaps``, if not as ``gap``."""
        self._unusual = deque[bool](maxlen=RECENT_STEPS)
        self.varies = False
        """Whether the script's steps have no one size."""
        self._carried_at = 0
        """The accumulation under which a step seemed to have batches of two epochs."""

    @property
    def is_known(self) -> bool:
        """Whether the accumulation is more than a guess."""
        return self.is_stated or self._smallest > 0

    def adopt(self) -> bool:
        """Return whether the caller must give the timeline its first likely accumulation."""
        is_lacking = not (self.is_known or self.is_adopted)
        self.is_adopted |= is_lacking
        return is_lacking

    def fitted(self, timeline: Timeline, position: int, *, has_epochs: bool) -> Timeline:
        """Return the timeline that agrees with a step at ``position``. It may be called again."""
        gap = self.gap
        accumulation = timeline.accumulation
        if self.is_stated or self._is_fixed or not gap:
            return timeline
        rest = timeline.rest
        ends_epoch = has_epochs and position == timeline.start_of(timeline.epoch_of(position))
        is_short = self.open % accumulation == timeline.epoch_length % accumulation != 0
        is_rest = ends_epoch and is_short and gap % accumulation
        begins_epoch = self._is_first_of_pass and self.open == 1 and gap < accumulation
        begins_epoch &= self._gaps[accumulation] > 1  # one long gap may be a skipped step
        self._measured = 0
        if self._smallest and (is_rest or begins_epoch):  # each epoch has one short step
            return replace(timeline, rest=Rest.STEPPED)
        if has_epochs or self.steps or gap == accumulation or position - gap == timeline.origin:
            # Otherwise the first step number may have been in the middle of a step.
            self._measured = self._without_left_over()
            self._smallest = _smallest_common(self._gaps + Counter([self._measured]))
        fits = not (gap % accumulation and self.open % accumulation)
        if not (self.is_adopted and not self.steps and fits):
            accumulation = self._smallest or accumulation
        if accumulation < self._carried_at:  # that gap had skipped steps in it
            self._carried_at = 0
            rest = Rest.LEFT_OVER
        if self.open % accumulation and not gap % accumulation and rest is not Rest.CARRIED:
            self._carried_at = accumulation
            rest = Rest.CARRIED
        return replace(timeline, accumulation=accumulation, rest=rest)

    def _without_left_over(self) -> int:
        """The gap, less the last epoch's batches if the steps so far fit better without them."""
        smallest = _smallest_common(self._gaps)
        fits_better = math.gcd(smallest, self.open) > math.gcd(smallest, self.gap)
        return self.open if self.open and fits_better else self.gap

    def fix(self) -> None:
        """Stop fitting, since the loop repeats its last steps."""
        self._is_fixed = True

    def add(self, iterations: int) -> None:
        """Count iterations. A negative number takes them back."""
        self.gap += iterations
        self.open += iterations

    def begin_pass(self) -> None:
        """Note that the script's index of its batches begins again."""
        self.open = 0
        self._is_first_of_pass = True

    def note_varying(self) -> None:
        """Note that another node has found steps with different numbers of batches."""
        self.varies = True

    def drop_open(self) -> None:
        """Forget the iterations since the last step."""
        self._measured = None
        self.gap = self.open = 0

    def end_step(self, accumulation: int) -> None:
        """Note that the open iterations have made a step."""
        is_short = 0 < (self._measured or 0) < accumulation
        self._unusual.append(is_short or self.open > accumulation)
        self.varies |= self._unusual[-1] and sum(self._unusual) > MOST_UNUSUAL
        if measured := self.gap if self._measured is None else self._measured:
            self._gaps[measured] += 1
        self.steps += 1
        self._is_first_of_pass = False
        self.drop_open()


def _smallest_common(gaps: Counter[int]) -> int:
    most = max(gaps.values(), default=0)
    return min((gap for gap, count in gaps.items() if 2 * count >= most), default=0)
