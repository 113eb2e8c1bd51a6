"""The recipe for fine-tuning: follow one machine's path, and never go further.

A usual learning rate is far below the best one, so the result depends on how far the weights move.
The nodes raise their rate by √N, and ``Sum`` supplies the rest of the factor N. Once the gain of
``gain.py`` shows that the steps no longer fall short, as at a tuned rate, longer ones only add
noise. The run then applies less of the sum. If the gain keeps falling, the nodes halve their
factor, and ``Spectral`` averages that noise instead.

``benchmarks/ablations.py`` shows what gets worse without each rule.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import geometric_mean
from typing import override

from gradientmail.algorithm.merge_rules import Spectral, Sum
from gradientmail.algorithm.merging import summing
from gradientmail.algorithm.merging.rate_factor import LARGEST, rounded_nodes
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

SMALLEST_GAIN = 0.5
"""The gain starts at 1, and falls at most to this value. At 1, β supplies the sum as far as it can.
If that falls short, as when the nodes cannot raise their rate, a higher gain is the round's η."""
STRAIGHT = 0.68
"""Only an agreement above this raises the gain beyond 1. On a curved path, such an η oscillates."""
LEAST_SHARED = 0.2
"""A merged delta whose shared fraction is below this is mostly noise, and changes no gain."""
MEASURED_FROM = 2
"""Earlier commits change no gain. Their momentum holds only the first steps, as of a new head."""
SUMS_FROM = 0.85
"""From this gain on, the steps count as too short, and the run sums them."""
SUM_POWER = 4
"""It applies the sum times this power of the gain. At ``SUMS_FROM``, that is about half."""
BACKED_OFF_FACTOR = 0.5
"""Below that gain, the nodes apply this share of their factor. ``Spectral`` makes up for it."""
BACKED_OFF_MOMENTUM = 0.85
"""There, β stops at this multiple of the gain. A higher one makes a long job forget."""


@dataclass(frozen=True)
class FineTuning(Recipe):
    """The recipe for nodes that share the steps of a fine-tuning job."""

    @override
    def rate_factor(self, nodes: float, gains: Sequence[float]) -> float:
        whole = math.sqrt(rounded_nodes(nodes))
        return whole if geometric_mean(gains) >= SUMS_FROM else max(BACKED_OFF_FACTOR * whole, 1.0)

    @override
    def carry(self, round_: Round, late: LateSteps) -> float:
        """Every step counts exactly once."""
        return 1.0

    @override
    def choose(self, history: RecentRounds, merged: Sequence[DeltaCounts]) -> Choice:
        """All fragments back off together, since a node has one learning rate."""
        shared = geometric_mean(fragment.next_gain for fragment in history.fragments)
        shared = max(shared, SMALLEST_GAIN)  # the mean may be rounded down
        return Choice(mean=history.is_ending and shared < SUMS_FROM, gain=shared)

    @override
    def merge(self, round_: Round) -> MergeRule:
        if round_.choice.gain >= SUMS_FROM:
            return Sum()
        return WeightedMean() if round_.choice.mean else Spectral()

    @override
    def outer_lr(self, round_: Round) -> float:
        if not self.chooses_lr:
            return self.options.outer_lr
        return min(max(round_.choice.gain, 1.0), self._shortfall(round_))

    @override
    def momentum(self, round_: Round, norms: Callable[[], Norms]) -> float:
        if round_.choice.gain < SUMS_FROM:
            return min(1 - 1 / math.sqrt(round_.nodes), BACKED_OFF_MOMENTUM * round_.choice.gain)
        share = min(round_.choice.gain, 1.0) ** SUM_POWER
        return max(1 - (1 - self._summing_momentum(round_)) / share, 0.0)

    def _summing_momentum(self, round_: Round) -> float:
        linear = self.options.momentum_after(round_.commits)
        warmed_up = linear / (linear + 1 - self.options.outer_momentum)
        # A first commit has no momentum to oscillate with, and no node has its factor yet.
        return summing.momentum_for(round_.merged, warmed_up=warmed_up if round_.commits else 1.0)

    def _shortfall(self, round_: Round) -> float:
        """The factor by which the nodes' rates and β together stay below the sum."""
        rest = summing.gain_of(round_.merged) * (1 - self._summing_momentum(round_))
        return min(max(round(rest, 6), 1.0), LARGEST)

    @override
    def measure(self, round_: Round, before: Measured, signal: Cosines) -> Measured:
        shared = gain.shared_fraction(signal.cosine, len(round_.merged))
        if shared < LEAST_SHARED or round_.commits < MEASURED_FROM:
            return before
        wanted = before.next_gain * gain.growth(signal.agreement, signal.cosine, round_.merged)
        most = max(before.next_gain * gain.GROWTH ** (signal.agreement - STRAIGHT), 1.0)
        return Measured(min(max(wanted, SMALLEST_GAIN), most, self._shortfall(round_)))

    @override
    def allows(self, round_: Round) -> bool:
        choice = round_.choice
        return SMALLEST_GAIN <= choice.gain <= LARGEST and not (choice.alone or choice.damping)
