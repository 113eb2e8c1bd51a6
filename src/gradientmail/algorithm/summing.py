"""The formulas of ``Sum``, which takes nodes that share a job along one machine's path.

Node ``i`` sends a delta ``vᵢ`` of ``nᵢ`` steps, made at ``fᵢ`` times the script's learning rate. To
first order, one machine that made all those steps would have moved by ``S = Σ vᵢ / fᵢ``.

That sum is about ``g`` times a typical delta, with the *gain* ``g = (Σ nᵢ)(Σ nᵢ / fᵢ) / Σ nᵢ²``.
N equal nodes with a factor of √N have a gain of √N. Applied at once, a gain above 2 diverges in
every direction in which the nodes reach a minimum between two commits. So a round merges to
``Δ = S / g``, and takes a Nesterov step with ``η = 1`` and ``β = 1 − 1/g``. That step is stable in
those directions, and together with the next few it applies ``Δ / (1 − β) = S``.
"""

import math
from collections.abc import Sequence
from typing import Protocol

LARGEST_MOMENTUM = 0.75
"""β stops here, at a gain of 4. With more, late commits make the model oscillate."""


class DeltaCounts(Protocol):
    """The properties of one node's delta that the gain depends on."""

    @property
    def steps(self) -> int:
        """The optimizer steps that the delta spans."""
        ...

    @property
    def rate_factor(self) -> float:
        """What the node multiplied its learning rate by."""
        ...


def gain_of(merged: Sequence[DeltaCounts]) -> float:
    """Return the gain ``g`` of a round that merges these deltas. It is at least 1."""
    steps = sum(part.steps for part in merged)
    unscaled = math.fsum(part.steps / part.rate_factor for part in merged)
    squares = sum(part.steps**2 for part in merged)
    return max(steps * unscaled / squares, 1.0) if squares else 1.0


def momentum_for(merged: Sequence[DeltaCounts], limit: float) -> float:
    """Return the β that supplies a round's gain. ``limit`` is the run's ``outer_momentum``."""
    return min(1 - 1 / gain_of(merged), limit, LARGEST_MOMENTUM)
