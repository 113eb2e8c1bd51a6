"""The recipe for a new model, whose learning rate may be anywhere from low to nearly too high.

The nodes' deltas are merged by ``Spectral``, and applied with a momentum that grows with the run.
Two measurements of ``gain.py`` adapt that. The *gain* lengthens the steps while they fall short,
and the *damping* backs off to a plain outer step while they oscillate.

``benchmarks/ablations.py`` shows what gets worse without each rule.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import fmean, geometric_mean, median
from typing import override

from gradientmail.algorithm.merging.rate_factor import MEASURED, NODE_COUNTS, SHORTFALL
from gradientmail.algorithm.merging.summing import DeltaCounts
from gradientmail.core.algorithm.merge_rules import MergeRule, WeightedMean
from gradientmail.features.recipes import gain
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

KEPT = 0.7
"""A node keeps this share of its late steps."""
MOMENTUM_CAP = 0.8
"""The momentum counts with at most ``√n`` times this multiple of the norm of the ``n`` deltas."""
LATE_MOMENTUM_CAP = 0.5
"""After the warmup, the cap falls to this as ``1 / commits``, since the deltas are mostly noise."""
HARMLESS_TURNING = 0.04
DAMPING = 8.0
"""The damping is this multiple of the fragments' mean turning, less its harmless part."""
FRESH_PASSES = 4
"""A job repeats its data after this many passes. Up to there, it hardly overfits."""


@dataclass(frozen=True)
class Pretraining(Recipe):
    """The recipe for a new model, for a GAN, and for fine-tuning at a high learning rate."""

    @override
    def rate_factor(self, nodes: float, gains: Sequence[float]) -> float:
        """The gain, rounded down to a few values. Unlike η, it does not overshoot a minimum.

        All fragments get this factor, so it follows their median, which a few cannot raise.
        """
        if not self.options.raises_rate:
            return 1.0
        most = SHORTFALL * min(median(gains) ** 2, nodes)
        return math.sqrt(max(count for count in NODE_COUNTS if count <= most))

    @override
    def carry(self, round_: Round, late: LateSteps) -> float:
        return 1.0 if round_.choice.alone else KEPT

    @override
    def is_repeated(self, passes: float) -> bool:
        return passes > FRESH_PASSES

    @override
    def choose(self, history: RecentRounds, merged: Sequence[DeltaCounts]) -> Choice:
        """A fragment's gain may fall behind the others', but not run ahead of them.

        The last rounds take the plain mean, since a longer step needs training to pay off. A
        lone node's commits are copies of its model, unless the run was given another η than 1.
        """
        if history.is_alone and (self.chooses_lr or self.options.outer_lr == 1):
            return Choice(alone=True)
        gains = [fragment.next_gain for fragment in history.fragments]
        largest = 1.0 if history.is_ending else gain.largest([part.tokens for part in merged])
        applied = min(history.own.next_gain, geometric_mean(gains), largest)
        turning = fmean(fragment.turning for fragment in history.fragments)
        damping = DAMPING * (turning - HARMLESS_TURNING)
        return Choice(mean=history.is_ending, gain=applied, damping=min(max(damping, 0.0), 1.0))

    @override
    def merge(self, round_: Round) -> MergeRule:
        return WeightedMean() if round_.choice.mean else self.options.merge

    @override
    def outer_lr(self, round_: Round) -> float:
        """η supplies the part of the gain that the nodes have not applied."""
        applied = fmean([part.rate_factor for part in round_.merged] or [1.0])
        return self._usual_lr(round_) * max(round_.choice.gain / applied, 1.0)

    def _usual_lr(self, round_: Round) -> float:
        """η falls from 1 in the first third of the momentum's warmup. Damping returns it to 1."""
        if not self.chooses_lr:
            return self.options.outer_lr
        if round_.choice.alone:
            return 1.0
        warmed_up = min(3 * round_.commits / (self.options.momentum_warmup or 1), 1.0)
        return 1 - (1 - self.options.outer_lr) * warmed_up * (1 - round_.choice.damping)

    @override
    def momentum(self, round_: Round, norms: Callable[[], Norms]) -> float:
        """The momentum spans about a seventh of the commits so far, and shrinks with the deltas."""
        if round_.choice.alone:
            return 0.0
        linear = self.options.momentum_after(round_.commits)
        beta = linear / (linear + 1 - self.options.outer_momentum)
        momentum, deltas = norms()
        longest = self._momentum_cap(round_.commits) * math.sqrt(len(round_.merged)) * deltas
        if momentum > longest:
            beta *= longest / momentum
        return beta * (1 - round_.choice.damping)

    def _momentum_cap(self, commits: int) -> float:
        """The cap falls only if a gain can make up for that at a low learning rate."""
        warmup = self.options.momentum_warmup or 0
        if commits <= warmup or self.options.rate_factor != MEASURED:
            return MOMENTUM_CAP
        return max(MOMENTUM_CAP * warmup / commits, LATE_MOMENTUM_CAP)

    @override
    def measure(self, round_: Round, before: Measured, signal: Cosines) -> Measured:
        """On repeated data, the gain never takes the run beyond the sum of the nodes' steps."""
        turning = gain.turning(signal.agreement, signal.cosine)
        if self.options.rate_factor != MEASURED:
            return Measured(turning=turning)
        largest = gain.largest(round_.samples)
        if signal.repeats:
            of_sum = round_.nodes * gain.mean_length(signal.cosine, len(round_.merged))
            largest = min(largest, of_sum * (1 - signal.momentum) / self._usual_lr(round_))
        wanted = before.next_gain * gain.growth(signal.agreement, signal.cosine, round_.merged)
        return Measured(max(min(wanted, largest), 1.0), turning)

    @override
    def allows(self, round_: Round) -> bool:
        has_gain = self.options.rate_factor == MEASURED and not round_.choice.mean
        return 1 <= round_.choice.gain <= (gain.largest(round_.samples) if has_gain else 1.0)
