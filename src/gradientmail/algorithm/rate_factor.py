"""The multiplier for each node's learning rate that makes N nodes train as far as one machine.

N nodes make an N-th of the job's steps, each with N times the batch. With Adam, √N times the rate
then keeps one machine's course, if its momentum spans an N-th of the steps (arXiv 2205.10287).
A round with contributions of ``sᵢ`` samples counts as ``N = (Σ sᵢ)² / Σ sᵢ²`` nodes, so that a slow
node counts as less than one. ``summing.py`` has the merge that goes with this factor.

If the learning rate may be tuned already, the nodes only shorten their momentum, and the outer step
gets the factor of ``gain.py``.
"""

import math
from collections import deque
from collections.abc import Sequence
from statistics import fmean
from typing import Final, NamedTuple

SQRT: Final = "sqrt"
"""The value of the option ``rate_factor`` with which the factor follows the nodes."""
MEASURED: Final = "measured"
"""The value of that option with which the run measures a factor for its outer steps."""
LARGEST = 3.0
"""The factor stops here, at nine nodes. A longer step has not been measured."""
CHANGE = 0.25
"""In a run that does not merge by ``Sum``, the factor changes by at most this much in a step."""
NODE_COUNTS = (1, 2, 3, 4, 6, 9)
"""N is rounded to one of these, since a compiled optimizer recompiles for each new setting."""
SHORTFALL = 1.15
"""N is rounded up, unless it exceeds one of those counts by less than this factor."""


def effective_nodes(samples: Sequence[int]) -> float:
    """The number of equal nodes that contributions of this many samples are worth; at least 1."""
    squares = sum(count**2 for count in samples)
    return sum(samples) ** 2 / squares if squares else 1.0


def rounded_nodes(nodes: float) -> int:
    """Round a number of nodes to one of ``NODE_COUNTS``."""
    return next((count for count in NODE_COUNTS if nodes <= SHORTFALL * count), NODE_COUNTS[-1])


class _Course(NamedTuple):
    """A linear ramp of the learning-rate factor, from ``start`` at ``step`` towards ``target``."""

    step: int
    start: float
    target: float
    total: float = 0.0
    """The sum of the targets of all steps before ``step``."""


class RateFactor:
    """One node's learning-rate multiplier at each step, and its mean since each fragment's commit.

    It is either a constant, or follows the number of contributing nodes. So does the power to
    which the node raises its optimizer's momentum.
    """

    def __init__(self, option: float | str | None, fragments: int, *, ramps: bool) -> None:
        """``option`` is the run's ``rate_factor``.

        Unless it ``ramps``, the factor jumps between a few values, and the outer step makes up for
        the rounding.
        """
        self._ramps = ramps
        self._option = option
        self._rounds = deque[float](maxlen=fragments)
        fixed = option if isinstance(option, float) else 1.0
        self._course = _Course(step=0, start=fixed, target=fixed)
        self._written = [self._course] * fragments
        """By fragment, the course that began with its last commit."""
        self.momentum_power = max(fixed, 1.0) ** 2
        """A momentum β becomes ``β^N``, which spans as many of the run's samples as before."""
        self.is_applied = False
        """Whether the training loop uses the factor."""

    @property
    def nodes(self) -> float:
        """The mean of ``effective_nodes`` over the rounds of the last period."""
        return fmean(self._rounds or [1.0])

    def note_round(self, fragment: int, samples: Sequence[int], step: int) -> None:
        """Count a commit that arrives at ``step``, with the ``samples`` of each merged delta."""
        if self._option not in (SQRT, MEASURED):
            return
        self._rounds.append(effective_nodes(samples))
        self.momentum_power = rounded_nodes(self.nodes)
        if self._option == SQRT:
            target = min(math.sqrt(self.nodes if self._ramps else self.momentum_power), LARGEST)
            start = self.at(step) if self._ramps else target
            self._course = _Course(step, start, target, self._total(step))
            self._written[fragment] = self._course

    def at(self, step: int) -> float:
        """The factor for the step that follows ``step``."""
        since, start, target, _ = self._course
        reach = CHANGE * (step - since)
        return min(max(target, start - reach), start + reach)

    def applied(self, fragment: int, step: int) -> float:
        """The mean factor since the fragment's last commit, without ramps; 1 if it is ignored."""
        if not self.is_applied:
            return 1.0
        written = self._written[fragment]
        steps = step - written.step
        if steps <= 0:
            return self.at(step)
        return round((self._total(step) - written.total) / steps, 3)

    def _total(self, step: int) -> float:
        """The sum of the targets of all steps before ``step``."""
        since, _, target, total = self._course
        return total + target * (step - since)
