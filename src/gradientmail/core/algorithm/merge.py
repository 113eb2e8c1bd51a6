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
    """Return the weight of a node's pseudo-gradient: ``tokens² / steps``, or 0 if either is 0."""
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
    """Allocates the buffer in which a tensor's pseudo-gradients are summed."""

    def run(
        self,
        specs: Sequence[TensorSpec],
        use: Callable[[TensorSpec, Combination], object],
        spare: Mapping[str, Stored] | None = None,
    ) -> Mapping[str, float]:
        """Merge each tensor in ``specs``, and pass the result to ``use``, on any thread.

        Returns, by name, each tensor's part of ``Σ uᵢ·uⱼ``, from which ``cosine`` is computed.
        ``spare`` may offer an F32 tensor for each name, which is overwritten to save a buffer.
        """

        def merge_tensor(spec: TensorSpec) -> float:
            deltas = self.deltas_of(spec, spare.get(spec.name) if spare else None)
            merged = self.rule_for(spec).merge(deltas) if deltas.norms else ()
            use(spec, merged)
            return deltas.pair_products()

        return each_tensor(merge_tensor, specs)

    def cosine(self, products: Mapping[str, float]) -> float | None:
        """Return the pseudo-gradients' mean cosine, given the result of ``run``; None for one."""
        learners = len(self.deltas)
        if learners < 2:
            return None
        mean = math.fsum(products.values()) / (learners * (learners - 1))
        return min(max(mean, -1.0), 1.0)

    def deltas_of(self, spec: TensorSpec, spare: Stored | None) -> TensorDeltas:
        """Return one tensor's pseudo-gradients, as its rule gets them. A subclass may add to them.

        Their first sum may be written into ``spare``.
        """
        return TensorDeltas(spec, self.deltas, self.device, self.take, spare)

    def rule_for(self, spec: TensorSpec) -> MergeRule:
        """Return the rule that merges one tensor. A subclass may choose another.

        A tensor of one element gets the weighted mean. Its direction is just its sign, so a rule
        that averages directions would let the nodes' weights alone decide the merged sign.
        """
        return WeightedMean() if spec.count == 1 else self.rule
