"""Merges a round's pseudo-gradients (deltas), tensor by tensor, by a rule of ``merge_rules.py``.

A round's record holds a ``cosine``: the mean cosine similarity over all pairs of the ``n``
pseudo-gradients, each taken as one vector over the whole fragment. With their unit vectors ``uᵢ``
(zero for a zero one), it is ``(‖Σ uᵢ‖² − Σ ‖uᵢ‖²) / (n(n−1))``, which takes one pass over each.
"""

import math
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass

from gradientmail.algorithm.merge_rules import RoundRule, Sum, WeightedMean
from gradientmail.algorithm.tensor_deltas import Delta, TensorDeltas
from gradientmail.backend.base import Array, Backend, Combination
from gradientmail.utils.buffers import Take
from gradientmail.utils.pool import each_tensor
from gradientmail.utils.schema import TensorSpec


def contribution_weight(tokens: int, steps: int) -> float:
    """``tokens² / steps``, or 0 for a contribution without tokens or without steps."""
    return tokens * tokens / steps if steps > 0 and tokens > 0 else 0.0


@dataclass(frozen=True, slots=True)
class Merge:
    """Combines a round's pseudo-gradients (deltas) into one, by a merge rule.

    It is deterministic: equal inputs in the same order give equal bytes.
    """

    rule: RoundRule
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
    rms: bool = False
    """Whether the length of a slice's deltas is their ``root_mean_square``."""

    def run(
        self,
        specs: Sequence[TensorSpec],
        use: Callable[[TensorSpec, Combination], object],
        spare: Mapping[str, memoryview] | None = None,
    ) -> float | None:
        """Pass each merged tensor to ``use``, on any thread. Return the cosine, if there is one.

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
                rms=self.rms,
                spare=spare.get(spec.name) if spare else None,
            )
            rule = WeightedMean() if self._is_direct(spec) else self.rule
            merged = rule.merge(deltas) if deltas.norms else ()
            use(spec, merged)
            return deltas.pair_products()

        pair_products = math.fsum(each_tensor(merge_tensor, specs).values())
        learners = len(self.deltas)
        if learners < 2:
            return None
        cosine = pair_products / (learners * (learners - 1))
        return min(max(cosine, -1.0), 1.0)

    def _is_direct(self, spec: TensorSpec) -> bool:
        """Whether a tensor gets the weighted mean in place of the rule.

        A buffer always does. So does a tensor of one element, unless the deltas are summed. Its
        direction is just its sign, so under RDA the weights alone would decide the merged sign.
        """
        is_scalar = spec.count == 1 and not isinstance(self.rule, Sum)
        return is_scalar or spec.name in self.averaged
