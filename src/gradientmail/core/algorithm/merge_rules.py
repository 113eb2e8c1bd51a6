"""The rules that merge one tensor's pseudo-gradients (decoupled DiLoCo, arXiv 2604.21428).

Each node's pseudo-gradient (delta) ``v`` has a weight ``w``. Norms are Euclidean, in float64.

* weighted mean: ``Δ = Σ wᵢ·vᵢ / Σ wᵢ``
* RDA: ``Δ = (Σ wᵢ‖vᵢ‖ / Σ wᵢ) · φ(Σ wᵢ·φ(vᵢ) / Σ wᵢ)`` with ``φ(x) = x / max(‖x‖, 1e-12)``

Once the norms are known, both formulas are linear in the tensors. With ``pᵢ = wᵢ / Σ wᵢ``,
``αᵢ = pᵢ / max(‖vᵢ‖, 1e-12)`` and ``S = Σ αᵢ·vᵢ``, RDA is ``Δ = (Σ pᵢ‖vᵢ‖ / max(‖S‖, 1e-12)) · S``.

A rule is a frozen dataclass with the members of ``MergeRule``. The manifest stores its ``kind`` and
its fields. Its one method returns Δ as pairs of a factor and a tensor, which the outer step sums.
"""

from dataclasses import dataclass
from typing import Any, ClassVar, Protocol

from gradientmail.arithmetic.operations import Combination
from gradientmail.core.algorithm import option_checks
from gradientmail.core.algorithm.tensor_deltas import EPSILON, DeltaSum, TensorDeltas


class MergeRule(Protocol):
    """Combines the nodes' pseudo-gradients of one tensor. ``kind`` is the rule's stored name."""

    kind: ClassVar[str]

    def merge(self, deltas: Any) -> Combination:
        """Return the merge of a ``TensorDeltas``, as pairs of a factor and a tensor to sum."""
        ...


@dataclass(frozen=True, slots=True)
class WeightedMean:
    """Merges each tensor's deltas (pseudo-gradients) by their weighted mean."""

    kind: ClassVar[str] = "weighted_mean"

    def merge(self, deltas: TensorDeltas) -> Combination:
        """Return the weighted mean of one tensor's pseudo-gradients."""
        mean = deltas.sum(deltas.mean_factors())
        return ((mean.factor, mean.tensor),)


@dataclass(frozen=True, slots=True)
class Rda:
    """Radial-directional averaging: averages the deltas' norms and directions separately.

    A tensor whose lowercased name contains ``direct_pattern``, or that has one element, uses the
    weighted mean instead.
    """

    kind: ClassVar[str] = "rda"
    direct_pattern: str = "embed"

    def __post_init__(self) -> None:
        """Raise ``ValueError`` for a pattern that is not a string."""
        option_checks.text("direct_pattern", self.direct_pattern)

    def merge(self, deltas: TensorDeltas) -> Combination:
        """Return the mean direction of one tensor's pseudo-gradients, at their mean norm."""
        if self.direct_pattern in deltas.spec.name.lower():
            return WeightedMean().merge(deltas)
        return at_mean_norm(deltas.sum(deltas.direction_factors()), deltas)


def at_mean_norm(direction: DeltaSum, deltas: TensorDeltas) -> Combination:
    """Scale ``direction`` to the weighted mean of the norms of the pseudo-gradients ``deltas``.

    If they cancel, the result is the empty sum, which is zero.
    """
    if direction.norm <= direction.rounding_error:  # noise must not be scaled up to full length
        return ()
    factor = direction.factor * deltas.mean_norm * deltas.headroom() / max(direction.norm, EPSILON)
    return ((factor, direction.tensor),)
