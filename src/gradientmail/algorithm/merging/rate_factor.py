"""The multiplier for each node's learning rate that makes N nodes train as far as one machine.

N nodes make an N-th of the job's steps, each with N times the batch. With Adam, √N times the rate
then keeps one machine's course, if its momentum spans an N-th of the steps (arXiv 2205.10287).
A round with contributions of ``sᵢ`` samples counts as ``N = (Σ sᵢ)² / Σ sᵢ²`` nodes, so that a slow
node counts as less than one. ``summing.py`` has the merge that goes with this factor.

If the learning rate may be tuned already, ``gain.py`` measures how much of that factor is useful.
"""

from collections.abc import Sequence
from typing import Final

SQRT: Final = "sqrt"
"""The value of the option ``rate_factor`` with which the factor follows the nodes."""
MEASURED: Final = "measured"
"""The value of that option with which the run measures its factor."""
LARGEST = 3.0
"""The factor stops here, at nine nodes. A longer step has not been measured."""
NODE_COUNTS = (1, 2, 3, 4, 6, 9)
"""N is rounded to one of these, since a compiled optimizer recompiles for each new setting."""
SHORTFALL = 1.15
"""N is rounded up, unless it exceeds one of those counts by less than this factor."""


def effective_nodes(samples: Sequence[int]) -> float:
    """The number of equal nodes that contributions of this many samples are worth; at least 1."""
    squares = sum(count**2 for count in samples)
    return sum(samples) ** 2 / squares if squares else 1.0


def rounded_nodes(nodes: float) -> int:
    """Round a number of nodes to one of ``NODE_COUNTS``."""
    return next((count for count in NODE_COUNTS if nodes <= SHORTFALL * count), NODE_COUNTS[-1])
