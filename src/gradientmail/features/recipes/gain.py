"""Measures whether a run's steps fall short, overshoot or oscillate, from two cosines.

N nodes that share a job each make an N-th of its steps. At a low learning rate, the model must move
further than their average to make up for that. At a tuned one, it must not. The deltas show which
is the case.

A round's merged delta has a part that the nodes share, and a part that is noise. With a mean cosine
``c`` between the ``n`` deltas, the shared part has this fraction of the squared norm::

    s = n·c / (1 + (n − 1)·c)

If the last outer steps were too short, the shared part still points along the outer momentum. The
*agreement* ``a``, which is the cosine between the merged delta and the momentum, is then about
``s``. If those steps were long enough, ``a`` is 0, and if they overshot, it is negative.

The noise agrees with the momentum too, since the nodes' own momentum carries it from one delta into
the next. That adds about ``3 / k`` for deltas of ``k`` steps in all, and is no reason to move
further. So each commit changes the *gain* of its fragment::

    gain ← gain · 8^(a + max(a − 0.55, 0) − s/2 − 3·(1 − s) / k)

If the nodes agree with each other more than with the momentum, they are all *turning* away from it,
as they do when the model oscillates. The turning is ``c·(c − a)``.
"""

import math
from collections.abc import Sequence

from gradientmail.algorithm.merging.rate_factor import LARGEST, effective_nodes
from gradientmail.algorithm.merging.summing import DeltaCounts

GROWTH = 8.0
CLEAR = 0.55
"""Agreement above this counts twice, so that a job of few sync intervals gets its gain in time. The
first commits of any new model agree by up to this much, also at a tuned learning rate."""
CARRIED_STEPS = 3.0
"""The agreement of pure noise, times the steps in a round, for an inner momentum of 0.9."""


def largest(samples: Sequence[int]) -> float:
    """The largest gain of a round that merges deltas of this many samples: √N, and at most 3."""
    return min(math.sqrt(effective_nodes(samples)), LARGEST)


def shared_fraction(cosine: float, count: int) -> float:
    """Return ``s`` for ``count`` deltas that have this mean cosine."""
    cosine = max(cosine, 0.0)
    return count * cosine / (1 + (count - 1) * cosine)


def growth(
    agreement: float,
    cosine: float,
    merged: Sequence[DeltaCounts],
) -> float:
    """Return the factor by which a round with these deltas changes its fragment's gain."""
    shared = shared_fraction(cosine, len(merged))
    clear = max(agreement - CLEAR, 0.0)
    carried = (1 - shared) * CARRIED_STEPS / max(sum(part.steps for part in merged), 1)
    return GROWTH ** (agreement + clear - shared / 2 - carried)


def turning(agreement: float, cosine: float) -> float:
    """Return how strongly all nodes turn away from the momentum; negative if they follow it."""
    cosine = max(cosine, 0.0)
    return cosine * (cosine - agreement)


def mean_length(cosine: float, count: int) -> float:
    """Return the norm of the mean of ``count`` unit vectors that have this mean cosine."""
    return math.sqrt((1 + (count - 1) * max(cosine, 0.0)) / count)
