"""Merges a round's pseudo-gradients (deltas), tensor by tensor, by a rule of ``merge_rules.py``.

A round's record holds a ``cosine``: the mean cosine similarity over all pairs of the ``n``
pseudo-gradients, each taken as one vector over the whole fragment. With their unit vectors ``uᵢ``
(zero for a zero one), it is ``(‖Σ uᵢ‖² − Σ ‖uᵢ‖²) / (n(n−1))``, which takes one pass over each.
"""

import math
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from gradientmail.backend.base import Array, Backend, Combination
from gradientmail.core.algorithm.merge_rules import MergeRule, Sum, WeightedMean
from gradientmail.core.algorithm.tensor_deltas import Delta, TensorDeltas
from gradientmail.utils.buffers import Take
from gradientmail.utils.pool import each_tensor
from gradientmail.utils.schema import TensorSpec


def contribution_weight(tokens: int, steps: int) -> float:
    """``tokens² / steps``, or 0 for a contribution without tokens or without steps."""
    return tokens * tokens / steps if steps > 0 and tokens > 0 else 0.0


class Cosines(NamedTuple):
    """The mean cosine between a round's deltas: over the whole fragment, and without buffers."""

    whole: float
    trained: float


@dataclass(frozen=True, slots=True)
class Merge:
    """Combines a round's pseudo-gradients (deltas) into one, by a merge rule.

    It is deterministic: equal inputs in the same order give equal bytes.
    """

    rule: MergeRule
    deltas: Sequence[Delta]
    backend: Backend
    take: Take
    """Supplies the accumulator of each tensor."""
    averaged: Container[str]
    """The names of the buffers, which get the weighted mean whatever the ``rule``."""
    theta: Mapping[str, Array]
    """The parameters that the deltas start from. The weighted mean needs none."""
    commits: int = 0
    """The number of commits that the fragment has had."""

    def run(
        self,
        specs: Sequence[TensorSpec],
        use: Callable[[TensorSpec, Combination], object],
        spare: Mapping[str, memoryview] | None = None,
    ) -> Cosines | None:
        """Pass each merged tensor to ``use``, on any thread. Return the cosines of several deltas.

        A tensor that has an F32 buffer in ``spare`` is summed there, which saves a buffer.
        """

        def merge_tensor(spec: TensorSpec) -> float:
            deltas = TensorDeltas(
                spec,
                self.deltas,
                self.backend,
                self.take,
                theta=self.theta.get(spec.name),
                commits=self.commits,
                is_buffer=spec.name in self.averaged,
                spare=spare.get(spec.name) if spare else None,
            )
            rule = WeightedMean() if self._is_direct(spec) else self.rule
            merged = rule.merge(deltas) if deltas.norms else ()
            use(spec, merged)
            return deltas.pair_products()

        products = each_tensor(merge_tensor, specs)
        learners = len(self.deltas)
        if learners < 2:
            return None
        whole = math.fsum(products.values()) / (learners * (learners - 1))
        trained = self._cosine_over(
            [name for name in products if name not in self.averaged], products
        )
        return Cosines(min(max(whole, -1.0), 1.0), min(max(trained, -1.0), 1.0))

    def _cosine_over(self, names: Sequence[str], products: Mapping[str, float]) -> float:
        """The mean cosine over these tensors, given each one's part of ``Σ uᵢ·uⱼ``."""
        lengths = [
            math.sqrt(math.fsum(delta.squares[name] for name in names)) / (delta.norm or 1.0)
            for delta in self.deltas
        ]
        if_parallel = math.fsum(lengths) ** 2 - math.sumprod(lengths, lengths)
        return math.fsum(products[name] for name in names) / if_parallel if if_parallel > 0 else 0.0

    def _is_direct(self, spec: TensorSpec) -> bool:
        """Whether a tensor gets the weighted mean in place of the rule.

        A buffer always does. So does a tensor of one element, unless the deltas are summed. Its
        direction is just its sign, so under RDA the weights alone would decide the merged sign.
        """
        is_scalar = spec.count == 1 and not isinstance(self.rule, Sum)
        return is_scalar or spec.name in self.averaged
