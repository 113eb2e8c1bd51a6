"""Merges a round's pseudo-gradients (deltas), tensor by tensor, by a rule of ``merge_rules.py``.

A round's record holds a ``cosine``: the mean cosine similarity over all pairs of the ``n``
pseudo-gradients, each taken as one vector over the whole fragment. With their unit vectors ``uᵢ``
(zero for a zero one), it is ``(‖Σ uᵢ‖² − Σ ‖uᵢ‖²) / (n(n−1))``, which takes one pass over each.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from gradientmail.arithmetic.device import Device
from gradientmail.arithmetic.operations import Combination
from gradientmail.arithmetic.stored import Stored
from gradientmail.core.algorithm.merge_rules import MergeRule, WeightedMean
from gradientmail.core.algorithm.tensor_deltas import Delta, TensorDeltas
from gradientmail.utils.buffers import Take
from gradientmail.utils.pool import each_tensor
from gradientmail.utils.schema import TensorSpec


def contribution_weight(tokens: int, steps: int) -> float:
    """``tokens² / steps``, or 0 for a contribution without tokens or without steps."""
    return tokens * tokens / steps if steps > 0 and tokens > 0 else 0.0


@dataclass(frozen=True)
class Merge:
    """Combines a round's pseudo-gradients (deltas) into one, by a merge rule.

    It is deterministic: equal inputs in the same order give equal bytes.
    """

    rule: MergeRule
    deltas: Sequence[Delta]
    device: Device
    take: Take
    """Supplies the accumulator of each tensor."""

    def run(
        self,
        specs: Sequence[TensorSpec],
        use: Callable[[TensorSpec, Combination], object],
        spare: Mapping[str, Stored] | None = None,
    ) -> Mapping[str, float]:
        """Pass each merged tensor to ``use``, on any thread. Return the argument of ``cosine``.

        A tensor that has an F32 tensor in ``spare`` is summed there, which saves a buffer.
        """

        def merge_tensor(spec: TensorSpec) -> float:
            deltas = self._deltas_of(spec, spare.get(spec.name) if spare else None)
            rule = WeightedMean() if self._is_direct(spec) else self.rule
            merged = rule.merge(deltas) if deltas.norms else ()
            use(spec, merged)
            return deltas.pair_products()

        return each_tensor(merge_tensor, specs)

    def cosine(self, products: Mapping[str, float]) -> float | None:
        """The deltas' mean cosine, given each tensor's part of ``Σ uᵢ·uⱼ``; None for one delta."""
        learners = len(self.deltas)
        if learners < 2:
            return None
        mean = math.fsum(products.values()) / (learners * (learners - 1))
        return min(max(mean, -1.0), 1.0)

    def _deltas_of(self, spec: TensorSpec, spare: Stored | None) -> TensorDeltas:
        return TensorDeltas(spec, self.deltas, self.device, self.take, spare)

    def _is_direct(self, spec: TensorSpec) -> bool:
        """Whether a tensor gets the weighted mean in place of the rule, since it has one element.

        Its direction is just its sign, so under RDA the weights alone would decide the merged sign.
        """
        return spec.count == 1
