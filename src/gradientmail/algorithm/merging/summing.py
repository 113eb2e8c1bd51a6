"""The formulas of the merge rule ``Sum``, with which nodes follow one machine's path.

Node ``i`` sends a pseudo-gradient (delta) ``vᵢ`` of ``sᵢ`` samples, made at ``fᵢ`` times the
script's learning rate. To first order, one machine that made all those steps would have moved by
``S = Σ bᵢ·vᵢ / fᵢ``. Here ``bᵢ`` is the node's batch size over the mean batch size, in which nodes
count by their samples.

That sum is about ``g`` times a typical ``vᵢ``, with the *gain* ``g = (Σ sᵢ)(Σ sᵢ / fᵢ) / Σ sᵢ²``.
N equal nodes with a factor of √N have a gain of √N. Applied at once, a gain above 2 diverges in
every direction in which the nodes reach a minimum between two commits. So a round merges to
``Δ = S / g``, and takes a Nesterov step with ``η = 1`` and ``β = 1 − 1/g``. That step is stable in
those directions, and together with the next few it applies ``Δ / (1 − β) = S``.
"""

import math
from collections.abc import Sequence
from typing import Protocol

from gradientmail.algorithm.merging.rate_factor import effective_nodes

LARGEST_MOMENTUM = 0.75
"""β stops here, at a gain of 4. With more, late commits make the model oscillate."""


class DeltaCounts(Protocol):
    """The steps, samples and learning-rate factor that produced one node's pseudo-gradient."""

    @property
    def steps(self) -> int:
        """The optimizer steps that the delta spans."""
        ...

    @property
    def tokens(self) -> int:
        """The samples in those steps."""
        ...

    @property
    def rate_factor(self) -> float:
        """What the node multiplied its learning rate by."""
        ...


def gain_of(merged: Sequence[DeltaCounts]) -> float:
    """Return the gain ``g`` of a round that merges these deltas. It is at least 1."""
    samples = sum(part.tokens for part in merged)
    unscaled = math.fsum(part.tokens / part.rate_factor for part in merged)
    squares = sum(part.tokens**2 for part in merged)
    return max(samples * unscaled / squares, 1.0) if squares else 1.0


def coefficients(merged: Sequence[DeltaCounts]) -> list[float]:
    """Return each delta's coefficient in ``Δ``, which is ``bᵢ / (fᵢ·g)``."""
    samples = [part.tokens for part in merged]
    batches = [part.tokens / part.steps for part in merged]
    divisor = gain_of(merged) * math.sumprod(samples, batches) / sum(samples)
    return [batch / part.rate_factor / divisor for batch, part in zip(batches, merged, strict=True)]


def momentum_for(merged: Sequence[DeltaCounts], *, warmed_up: float) -> float:
    """Return the β that supplies a round's gain.

    A gain above √N means that nodes ignore their factor, and so keep their optimizer's whole
    momentum. The two momenta would oscillate together, so β then stays within ``warmed_up``.
    """
    nodes = effective_nodes([part.tokens for part in merged])
    limit = max(1 - 1 / math.sqrt(nodes), warmed_up)
    return min(1 - 1 / gain_of(merged), limit, LARGEST_MOMENTUM)
