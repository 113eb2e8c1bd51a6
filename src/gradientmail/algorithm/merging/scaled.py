"""Merges pseudo-gradients (deltas) that may be clipped, and may have slices or buffers."""

import math
import operator
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass
from typing import override

from gradientmail.algorithm.merging.summing import coefficients
from gradientmail.arithmetic.stored import Stored
from gradientmail.core.algorithm.merge import Merge
from gradientmail.core.algorithm.merge_rules import MergeRule, WeightedMean
from gradientmail.core.algorithm.tensor_deltas import EPSILON, NOISE, Delta, TensorDeltas
from gradientmail.utils.schema import TensorSpec
from gradientmail.utils.slices import SliceSpec


def root_mean_square(shares: Sequence[float], norms: Sequence[float]) -> float:
    """``√(Σ pᵢ·nᵢ²)``: the typical length of deltas that cover only a slice of a tensor.

    If one of N learners trains a slice's rows, their mean length is an N-th of its delta's. In the
    whole tensor, those rows would get ``1/√N`` of it, and so they do by this measure.
    """
    return math.sqrt(math.sumprod(shares, [norm * norm for norm in norms]))


@dataclass(frozen=True)
class ScaledDelta(Delta):
    """A ``Delta`` with its clipping factor, and the counts that the rule ``Sum`` needs."""

    scale: float = 1.0
    """The factor of outlier clipping, from 0 to 1. An averaged buffer is scaled only by 0."""
    steps: int = 1
    tokens: int = 1
    rate_factor: float = 1.0
    """What the learner multiplied its learning rate by, as a mean over the delta's steps."""


class ScaledDeltas(TensorDeltas):
    """One tensor's deltas, with what clipping, slices, buffers and the recipes' rules need."""

    def __init__(self, merge: "ScaledMerge", spec: TensorSpec, spare: Stored | None) -> None:
        super().__init__(spec, merge.deltas, merge.device, merge.take, spare)
        self.theta = merge.theta.get(spec.name)
        """The committed tensor that the deltas start from."""
        self.commits = merge.commits
        self.steps = max(delta.steps for delta in merge.deltas)
        """The most steps that any delta spans."""
        self._all = merge.deltas
        scales = [delta.scale for delta in merge.deltas if delta.squares[spec.name]]
        is_buffer = spec.name in merge.averaged
        self.guarded_shares = [
            share if is_buffer and scale else share * scale
            for share, scale in zip(self.shares, scales, strict=True)
        ]
        """Each delta's share of the weight, times its factor from outlier clipping."""
        self.mean_norm = math.sumprod(self.guarded_shares, self.norms)
        if isinstance(spec, SliceSpec):
            self.mean_norm = root_mean_square(
                self.shares, list(map(operator.mul, scales, self.norms))
            )

    @override
    def mean_factors(self) -> list[float]:
        """Rounding must not lift a variance's delta above the old variance."""
        is_variance = self.learners > 1 and self.spec.name.endswith("running_var")
        headroom = 1.0 - (self.learners + 4) * NOISE if is_variance else self.headroom()
        return [share * headroom for share in self.guarded_shares]

    @override
    def direction_factors(self) -> list[float]:
        """A learner may only have decayed a slice's rows, which must not grow to unit length."""
        if not isinstance(self.spec, SliceSpec):
            return super().direction_factors()
        return [share / max(self.mean_norm, EPSILON) for share in self.guarded_shares]

    def summing_factors(self) -> list[float]:
        """Return each delta's coefficient in the rule ``Sum``, times its clipping factor."""
        pairs = zip(self._all, coefficients(self._all), strict=True)
        return [delta.scale * factor for delta, factor in pairs if delta.squares[self.spec.name]]


@dataclass(frozen=True)
class ScaledMerge(Merge):
    """A ``Merge`` of such deltas."""

    deltas: Sequence[ScaledDelta]
    averaged: Container[str]
    """The names of the buffers, which get the weighted mean whatever the ``rule``."""
    theta: Mapping[str, Stored]
    """The parameters that the deltas start from. The weighted mean needs none."""
    commits: int = 0
    """The number of commits that the fragment has had."""

    def trained_cosine(self, products: Mapping[str, float]) -> float:
        """Like ``cosine``, but without the buffers."""
        names = [name for name in products if name not in self.averaged]
        lengths = [
            math.sqrt(math.fsum(delta.squares[name] for name in names)) / (delta.norm or 1.0)
            for delta in self.deltas
        ]
        if_parallel = math.fsum(lengths) ** 2 - math.sumprod(lengths, lengths)
        mean = math.fsum(products[name] for name in names) / if_parallel if if_parallel > 0 else 0.0
        return min(max(mean, -1.0), 1.0)

    @override
    def deltas_of(self, spec: TensorSpec, spare: Stored | None) -> ScaledDeltas:
        return ScaledDeltas(self, spec, spare)

    @override
    def rule_for(self, spec: TensorSpec) -> MergeRule:
        """A buffer gets the weighted mean. A sum needs no direction, so it suits any parameter."""
        if spec.name in self.averaged:
            return WeightedMean()
        return self.rule if self.rule.kind == "sum" else super().rule_for(spec)
