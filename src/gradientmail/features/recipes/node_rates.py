"""Tracks the factor for one node's learning rate, and the power of its momentum, over time."""

from collections import deque
from statistics import fmean
from typing import NamedTuple

from gradientmail.core.exchange.records import Fields
from gradientmail.core.learner.hooks import Loaded, Taken
from gradientmail.features.job.state import JobState
from gradientmail.features.recipes.base import Recipe
from gradientmail.features.recipes.fields import RecipeRound
from gradientmail.features.recipes.run import RecipeRun, facts_of

CHANGE = 0.25
"""A factor that ramps changes by at most this much in a step."""


class _Course(NamedTuple):
    """A linear ramp of the learning-rate factor, from ``start`` at ``step`` towards ``target``."""

    step: int
    start: float
    target: float
    total: float = 0.0
    """The sum of the targets of all steps before ``step``."""


class RateFactor:
    """One node's learning-rate multiplier at each step, and its mean since each fragment's commit.

    The run's recipe gives it, from the number of contributing nodes and the measured gain. So it
    does the power to which the node raises its optimizer's momentum.
    """

    def __init__(self, recipe: Recipe, fragments: int) -> None:
        self._recipe = recipe
        self._nodes = deque[float](maxlen=fragments)
        """The effective number of nodes in each round of the last period."""
        self._gains = [1.0] * fragments
        first = recipe.rate_factor(nodes=1.0, gains=self._gains)
        self._course = _Course(step=0, start=first, target=first)
        self._written = [self._course] * fragments
        """By fragment, the course that began with its last commit."""
        self.momentum_power = recipe.momentum_power(nodes=1.0)
        """A momentum β becomes ``β^N``, which spans as many of the run's samples as before."""
        self.is_applied = False
        """Whether the training loop uses the factor."""

    def note_round(self, fragment: int, step: int, *, nodes: float, gain: float) -> None:
        """Count a commit that arrives at ``step``, with its effective nodes and its next gain."""
        self._nodes.append(nodes)
        self._gains[fragment] = gain
        nodes = fmean(self._nodes)
        self.momentum_power = self._recipe.momentum_power(nodes)
        target = self._recipe.rate_factor(nodes, self._gains)
        start = self.at(step) if self._recipe.ramps_factor else target
        self._course = _Course(step, start, target, self._total(step))
        self._written[fragment] = self._course

    def at(self, step: int) -> float:
        """The factor for the step that follows ``step``."""
        since, start, target, _ = self._course
        reach = CHANGE * (step - since)
        return min(max(target, start - reach), start + reach)

    def applied(self, fragment: int, step: int) -> float:
        """The mean factor since the fragment's last commit, without ramps, for a snapshot.

        It is 1 if the loop ignores the factor, or if the recipe does not ask for it.
        """
        if not (self.is_applied and self._recipe.reads_factors):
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


class RateListener:
    """Feeds a node's ``RateFactor`` with commits, and reports the factor in each snapshot."""

    def __init__(self, run: RecipeRun, job: JobState) -> None:
        self._recipe = run.recipe
        self._job = job
        self.factor = RateFactor(run.recipe, len(run.fragments))

    def note_snapshot(self, taken: Taken) -> Fields:
        """Return the factor that the snapshot's steps have had, for its record."""
        return {
            "rate_factor": self.factor.applied(taken.fragment, self._job.counts.step),
            "repeats": self._recipe.is_repeated(self._job.passes),
        }

    def note_commit(self, loaded: Loaded) -> None:
        """Update the factor by the commit's nodes and gain."""
        record = RecipeRound.of(loaded.record)
        nodes = facts_of(record).nodes
        self.factor.note_round(
            record.fragment, self._job.counts.step, nodes=nodes, gain=record.next_gain
        )
