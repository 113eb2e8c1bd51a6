"""The rules that merge one tensor's pseudo-gradients (decoupled DiLoCo, arXiv 2604.21428).

Each node's pseudo-gradient (delta) ``v`` has a weight ``w``. Norms are Euclidean, in float64.

* weighted mean: ``Δ = Σ wᵢ·vᵢ / Σ wᵢ``
* RDA: ``Δ = (Σ wᵢ‖vᵢ‖ / Σ wᵢ) · φ(Σ wᵢ·φ(vᵢ) / Σ wᵢ)`` with ``φ(x) = x / max(‖x‖, 1e-12)``

Once the norms are known, both formulas are linear in the tensors. With ``pᵢ = wᵢ / Σ wᵢ``,
``αᵢ = pᵢ / max(‖vᵢ‖, 1e-12)`` and ``S = Σ αᵢ·vᵢ``, RDA is ``Δ = (Σ pᵢ‖vᵢ‖ / max(‖S‖, 1e-12)) · S``.

A rule is a frozen dataclass that ``MergeRule`` lists. The manifest stores its ``kind`` and its
fields. Its one method returns Δ as pairs of a factor and an array, which the outer step sums.
"""

import math
from dataclasses import dataclass

from gradientmail.backend.base import Combination
from gradientmail.core.algorithm import option_checks
from gradientmail.core.algorithm.tensor_deltas import NOISE, DeltaSum, TensorDeltas
from gradientmail.features.merging.spectral import flatten
from gradientmail.utils.slices import SliceSpec, whole_of

EPSILON = 1e-12
"""The smallest norm that ``φ`` divides by."""

SHORT_DELTA = 0.002
"""A tensor's delta is short below this share of the tensor's norm, times the root of its steps.

A flat spectrum shortens the strongest directions, and so slows nodes whose steps are small already.
"""
EARLY_COMMITS = 60
"""After this many commits of a fragment, short deltas are flattened too. By then the momentum is
full, and pretraining gains from a flat spectrum also when its learning rate has fallen."""


@dataclass(frozen=True, slots=True)
class WeightedMean:
    """Merges each tensor's deltas (pseudo-gradients) by their weighted mean."""

    kind = "weighted_mean"

    def merge(self, deltas: TensorDeltas) -> Combination:
        """Merge the deltas of one tensor."""
        is_variance = deltas.learners > 1 and deltas.spec.name.endswith("running_var")
        headroom = _headroom(deltas, is_variance=is_variance)
        mean = deltas.sum([share * headroom for share in deltas.guarded_shares])
        return ((mean.factor, mean.array),)


@dataclass(frozen=True, slots=True)
class Rda:
    """Radial-directional averaging: averages the deltas' norms and directions separately.

    A tensor whose lowercased name contains ``direct_pattern``, or that has one element, uses the
    weighted mean instead.
    """

    kind = "rda"
    direct_pattern: str = "embed"

    def __post_init__(self) -> None:
        """Raise ``ValueError`` for a pattern that is not a string."""
        option_checks.text("direct_pattern", self.direct_pattern)

    def merge(self, deltas: TensorDeltas) -> Combination:
        """Merge the deltas of one tensor."""
        if self.direct_pattern in deltas.spec.name.lower():
            return WeightedMean().merge(deltas)
        return _at_mean_norm(_mean_direction(deltas), deltas)


@dataclass(frozen=True, slots=True)
class Spectral:
    """Radial-directional averaging, followed by flattening each matrix's singular values.

    It suits training from scratch, and slows down fine-tuning. No singular value is multiplied by
    more than the number of contributions. A round with one contribution is left unchanged, and so
    is a matrix that barely moves during the first 60 sync intervals. An embedding of which each
    node trains only some rows is merged row by row instead.
    """

    kind = "spectral"

    def merge(self, deltas: TensorDeltas) -> Combination:
        """Merge the deltas of one tensor."""
        from gradientmail.features.merging.sparse_rows import merged_by_rows

        if (by_rows := merged_by_rows(deltas)) is not None:
            return by_rows
        direction = _mean_direction(deltas)
        if direction.buffer is not None and not _is_early_and_short(deltas):
            flatten(direction.buffer, whole_of(deltas.spec).shape, bound=deltas.learners)
        return _at_mean_norm(direction, deltas)


@dataclass(frozen=True, slots=True)
class Sum:
    """The model moves by the sum of what the nodes would have moved at the script's learning rate.

    Nodes that share a fine-tuning job thus follow one machine's path. A commit applies a part of
    that sum, and the outer momentum applies the rest in the next few commits. For that, β is chosen
    for each round, up to 0.75 or a lower ``outer_momentum``. The default η and ``carry`` are 1.
    The recipe for fine-tuning backs off from this rule while its steps are longer than useful.
    """

    kind = "sum"

    def merge(self, deltas: TensorDeltas) -> Combination:
        """Merge the deltas of one tensor, to the ``Δ`` of ``summing.py``."""
        total = deltas.sum(deltas.summing_factors())
        return ((total.factor, total.array),)


MergeRule = Rda | Spectral | Sum | WeightedMean
"""The rules that a run can have. ``DiLoCo``, the manifest and ``fork --set`` all go by this."""


def _mean_direction(deltas: TensorDeltas) -> DeltaSum:
    """Return ``S``, the weighted mean of the deltas' unit vectors; for a slice, of the deltas.

    A learner may have trained no row of a slice. Its weight decay must not grow to unit length.
    """
    if isinstance(deltas.spec, SliceSpec):
        length = max(deltas.mean_norm, EPSILON)
        return deltas.sum([share / length for share in deltas.guarded_shares])
    pairs = zip(deltas.shares, deltas.norms, strict=True)
    return deltas.sum([share / max(norm, EPSILON) for share, norm in pairs])


def _at_mean_norm(direction: DeltaSum, deltas: TensorDeltas) -> Combination:
    """Scale ``direction`` to the mean norm of the deltas."""
    if direction.norm <= direction.rounding_error:  # noise must not be scaled up to full length
        return ()
    factor = direction.factor * deltas.mean_norm * _headroom(deltas) / max(direction.norm, EPSILON)
    return ((factor, direction.array),)


def _headroom(deltas: TensorDeltas, *, is_variance: bool = False) -> float:
    """Return a factor just below 1 where rounding up would do harm, and otherwise 1.

    Rounding must neither lift a value near fp32's limit to infinity, nor a variance's delta above
    the old variance, which would leave a negative one.
    """
    if is_variance or deltas.mean_norm >= 2.0**127:
        return 1.0 - (deltas.learners + 4) * NOISE
    return 1.0


def _is_early_and_short(deltas: TensorDeltas) -> bool:
    if deltas.commits >= EARLY_COMMITS:
        return False
    theta_squares = deltas.backend.sum_of_squares(deltas.theta)
    is_long = deltas.mean_norm >= SHORT_DELTA * math.sqrt(deltas.steps * theta_squares)
    return not is_long
