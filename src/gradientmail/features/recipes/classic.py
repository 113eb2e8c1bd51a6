"""The update rule of a plain ``DiLoCo``, and of options that no recipe was made for.

A run of the published design has constant η, β and ``carry``. Any other warms them up.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import override

from gradientmail.algorithm.diloco import is_published
from gradientmail.algorithm.merge_rules import Sum
from gradientmail.algorithm.merging import summing
from gradientmail.algorithm.merging.rate_factor import LARGEST, SQRT, rounded_nodes
from gradientmail.algorithm.merging.summing import DeltaCounts
from gradientmail.core.algorithm.merge_rules import MergeRule, WeightedMean
from gradientmail.features.recipes.base import (
    Choice,
    Cosines,
    LateSteps,
    Measured,
    Norms,
    RecentRounds,
    Recipe,
    Round,
)

CARRY = 0.5
"""A node keeps this share of its late steps, unless it asks for another."""
MOMENTUM_CAP = 0.8
"""The momentum of one learner counts with at most this multiple of the norm of its delta."""
PAIR = 1.4
"""In the cap of a run of ``DiLoCo.auto``, two learners count as this many."""
LATE_DELTAS = 0.6
"""Learners keep all late steps only while these add up to at most this share of a delta."""


@dataclass(frozen=True)
class Classic(Recipe):
    """The rules of a run that follows neither recipe."""

    @property
    def _sums(self) -> bool:
        return isinstance(self.options.merge, Sum)

    @property
    def _is_auto(self) -> bool:
        return self.options.automatic is not None

    @property
    def _warmup(self) -> int:
        return self.options.momentum_warmup or 0

    @property
    def _follows_lone_node(self) -> bool:
        has_usual_steps = self.chooses_lr and not self.options.mixing
        return self._is_auto and has_usual_steps and bool(self._warmup)

    def _earliness(self, commits: int) -> float:
        """Falls from 1 to 0 in the first third of the warmup."""
        return max(1 - 3 * commits / self._warmup, 0.0) if self._warmup else 0.0

    @property
    @override
    def reads_factors(self) -> bool:
        return self._sums

    @property
    @override
    def ramps_factor(self) -> bool:
        return not self._sums

    @property
    @override
    def measures(self) -> bool:
        return False

    @override
    def rate_factor(self, nodes: float, gains: Sequence[float]) -> float:
        option = self.options.rate_factor
        if option == SQRT:
            return min(math.sqrt(rounded_nodes(nodes) if self._sums else nodes), LARGEST)
        return option if isinstance(option, float) else 1.0

    @override
    def momentum_power(self, nodes: float) -> float:
        option = self.options.rate_factor
        return max(option, 1.0) ** 2 if isinstance(option, float) else super().momentum_power(nodes)

    @override
    def carry(self, round_: Round, late: LateSteps) -> float:
        """It is 0.5, or 0 in a short round. It starts at 1 if few steps are late."""
        if self._sums or round_.choice.alone:
            return 1.0
        usual = 0.0 if late.is_short else CARRY
        are_few = late.share * late.learners <= LATE_DELTAS
        early = self._earliness(round_.commits) if are_few else 0.0
        return usual + (1 - usual) * early

    @override
    def choose(self, history: RecentRounds, merged: Sequence[DeltaCounts]) -> Choice:
        alone = self._follows_lone_node and history.is_alone
        mean = self._is_auto and not self._sums and history.is_ending
        return Choice(mean, alone)

    @override
    def merge(self, round_: Round) -> MergeRule:
        if round_.choice.mean:
            return WeightedMean()
        return self.options.merge

    @override
    def outer_lr(self, round_: Round) -> float:
        """The default η starts at 1, and with ``Sum`` it stays there."""
        lr = self.options.outer_lr
        if round_.choice.alone:
            return 1.0
        if self.chooses_lr:
            lr = 1.0 if self._sums else lr + (1.0 - lr) * self._earliness(round_.commits)
        return lr

    @override
    def momentum(self, round_: Round, norms: Callable[[], Norms]) -> float | None:
        if round_.choice.alone:
            return 0.0
        commits = round_.commits
        beta = self.options.momentum_after(commits)
        if self._is_auto:  # the horizon 1 / (1 − β) grows linearly, instead of β
            beta /= beta + (1 - self.options.outer_momentum)
        if self._sums:
            beta = summing.momentum_for(round_.merged, warmed_up=beta if commits else 1.0)
            return min(beta, self.options.outer_momentum)
        if is_published(self.options):
            return None
        learners = PAIR if self._is_auto and len(round_.merged) == 2 else len(round_.merged)
        momentum, deltas = norms()
        longest = MOMENTUM_CAP * math.sqrt(learners) * deltas
        return beta * longest / momentum if momentum > longest else beta

    @override
    def measure(self, round_: Round, before: Measured, signal: Cosines) -> Measured:
        return before

    @override
    def allows(self, round_: Round) -> bool:
        choice = round_.choice
        if choice.damping or (choice.alone and not self._follows_lone_node):
            return False
        return choice.gain == 1
