"""The measured gain: a factor for the outer learning rate, while the nodes' steps are too short.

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
further. So each commit changes the gain of its fragment::

    gain ← gain · 8^(a − s/2 − 3·(1 − s) / k)        from 1 to √N, and at most 3
"""

import math
from collections.abc import Sequence
from statistics import geometric_mean

from gradientmail.algorithm.rate_factor import LARGEST, effective_nodes

BALANCE = 0.5
"""The gain is constant while the agreement is this multiple of the shared fraction."""
GROWTH = 8.0
CARRIED_STEPS = 3.0
"""The agreement of pure noise, times the steps in a round, for an inner momentum of 0.9."""


def largest_gain(samples: Sequence[int]) -> float:
    """The limit in a round that merges deltas of this many samples."""
    return min(math.sqrt(effective_nodes(samples)), LARGEST)


def next_gain(
    gain: float, *, agreement: float, cosine: float, samples: Sequence[int], steps: int
) -> float:
    """Return a fragment's gain after a round that merged these ``samples``, in ``steps`` in all."""
    count = len(samples)
    cosine = max(cosine, 0.0)
    shared = count * cosine / (1 + (count - 1) * cosine)
    carried = (1 - shared) * CARRIED_STEPS / max(steps, 1)
    wanted = gain * GROWTH ** (agreement - BALANCE * shared - carried)
    return min(max(wanted, 1.0), largest_gain(samples))


def applied_gain(own: float, of_all_fragments: Sequence[float], samples: Sequence[int]) -> float:
    """Return the gain of an outer step. A fragment may fall behind the others, but not run ahead.

    Long steps in one fragment can make others oscillate, and one that oscillates must slow down.
    """
    return min(own, geometric_mean(of_all_fragments), largest_gain(samples))
