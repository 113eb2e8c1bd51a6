"""The update rule of a plain ``DiLoCo``, of hand-tuned options, and of runs from before recipes.

Stored runs follow these formulas, so they must never change. A run of the published design has
constant η, β and ``carry``. Each later ``Generation`` adds rules to that.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import geometric_mean
from typing import override

from gradientmail.algorithm import gain, summing
from gradientmail.algorithm.diloco import OUTER_LR
from gradientmail.algorithm.merge_rules import (
    RoundRule,
    Spectral,
    Sum,
    UnboundedSpectral,
    WeightedMean,
)
from gradientmail.algorithm.option_codec import Generation
from gradientmail.algorithm.rate_factor import LARGEST, MEASURED, SQRT, rounded_nodes
from gradientmail.algorithm.recipes.base import (
    Choice,
    History,
    LateSteps,
    Measured,
    Norms,
    Recipe,
    Round,
    Signal,
)
from gradientmail.algorithm.rules import CARRY
from gradientmail.algorithm.summing import DeltaCounts

MOMENTUM_CAP = 0.8
"""The momentum of one learner counts with at most this multiple of the norm of its delta."""
LATE_MOMENTUM_CAP = 0.5
"""With a measured gain, the cap falls to this after the warmup, as ``1 / commits``."""
PAIR = 1.4
"""In the cap of a run of ``DiLoCo.auto``, two learners count as this many."""
LATE_DELTAS = 0.6
"""Learners keep all late steps only while these add up to at most this share of a delta."""


@dataclass(frozen=True)
class Classic(Recipe):
    """The rules of a run whose option ``recipes`` is off."""

    generation: Generation

    @property
    def _sums(self) -> bool:
        return isinstance(self.options.merge, Sum)

    @property
    def _is_auto(self) -> bool:
        return self.generation is Generation.AUTO

    @property
    def _warmup(self) -> int:
        return 0 if self.generation is Generation.PUBLISHED else self.options.momentum_warmup or 0

    @property
    def _follows_lone_node(self) -> bool:
        has_usual_steps = self.options.outer_lr == OUTER_LR and not self.options.mixing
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
        return self.options.rate_factor == MEASURED and not self._sums

    @property
    @override
    def fewest_measured(self) -> int:
        return 0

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
    def carry(self, wanted: float, round_: Round, late: LateSteps) -> float:
        """The default is 0.5, or 0 in a short round. It starts at 1 if few steps are late."""
        if self._sums or round_.choice.alone:
            return 1.0 if wanted == CARRY else wanted
        if self._warmup and wanted != CARRY:
            return wanted
        usual = 0.0 if late.is_short else wanted
        are_few = late.share * late.learners <= LATE_DELTAS
        early = self._earliness(round_.commits) if are_few else 0.0
        return usual + (1 - usual) * early

    @override
    def choose(self, history: History, merged: Sequence[DeltaCounts]) -> Choice:
        alone = self._follows_lone_node and history.is_alone
        mean = self._is_auto and not self._sums and history.is_ending
        if mean or not self.measures:
            return Choice(mean, alone)
        shared = geometric_mean(fragment.next_gain for fragment in history.fragments)
        largest = gain.largest([part.tokens for part in merged])
        return Choice(mean, alone, min(history.own.next_gain, shared, largest))

    @override
    def merge(self, round_: Round) -> RoundRule:
        if round_.choice.mean:
            return WeightedMean()
        if isinstance(self.options.merge, Spectral) and not round_.bounded:
            return UnboundedSpectral()
        return self.options.merge

    @override
    def outer_lr(self, round_: Round) -> float:
        """The default η starts at 1, and with ``Sum`` it stays there."""
        lr = self.options.outer_lr
        if round_.choice.alone:
            return 1.0
        if lr == OUTER_LR:
            lr = 1.0 if self._sums else lr + (1.0 - lr) * self._earliness(round_.commits)
        return round_.choice.gain * lr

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
        if self.generation is Generation.PUBLISHED:
            return None
        cap = MOMENTUM_CAP
        if self.measures and commits > self._warmup:
            cap = max(MOMENTUM_CAP * self._warmup / commits, LATE_MOMENTUM_CAP)
        learners = PAIR if self._is_auto and len(round_.merged) == 2 else len(round_.merged)
        momentum, deltas = norms()
        longest = cap * math.sqrt(learners) * deltas
        return beta * longest / momentum if momentum > longest else beta

    @override
    def measure(self, round_: Round, before: Measured, signal: Signal) -> Measured:
        cosine = signal.cosine_with_buffers
        growth = gain.growth(signal.agreement, cosine, round_.merged, most_expected=1.0)
        return Measured(min(max(before.next_gain * growth, 1.0), gain.largest(round_.samples)))

    @override
    def allows(self, round_: Round) -> bool:
        choice = round_.choice
        if choice.damping or (choice.alone and not self._follows_lone_node):
            return False
        has_gain = self.measures and not choice.mean
        return 1 <= choice.gain <= (gain.largest(round_.samples) if has_gain else 1.0)
