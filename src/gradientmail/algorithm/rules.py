"""How the outer rate, the momentum and the carry change during a run.

The published design keeps all three constant. That suits the middle of a long run, but a short run
then moves less far than one machine, and the momentum overshoots when the learning rate falls.
``k`` counts a fragment's earlier commits. Runs without ``Run.has_rules`` use none of this.
"""

import math

from gradientmail.algorithm.diloco import OUTER_LR, DiLoCo

CARRY = 0.5
"""The default ``carry``."""
CAP = 0.8
"""The momentum of one learner counts with at most this multiple of the length of its delta."""
LATE_DELTAS = 0.6
"""Learners keep all late steps only while these add up to at most this share of a delta."""


def earliness(algorithm: DiLoCo, commits: int) -> float:
    """``e = max(0, 1 − 3k / momentum_warmup)``. It is 0 once the default β has reached 0.3."""
    warmup = algorithm.momentum_warmup
    return max(1 - 3 * commits / warmup, 0.0) if warmup else 0.0


def outer_lr(algorithm: DiLoCo, commits: int) -> float:
    """``η = 0.7 + 0.3·e``, so that ``η / (1 − β)`` is 1 at first. Any other ``outer_lr`` holds."""
    lr = algorithm.outer_lr
    return lr + (1 - lr) * earliness(algorithm, commits) if lr == OUTER_LR else lr


def momentum(beta: float, *, old: float, deltas: float, learners: float) -> float:
    """``β · min(1, 0.8·√learners · deltas / old)``: the momentum follows the deltas.

    ``old`` is the length of the momentum, and ``deltas`` the mean length of the round's deltas.
    More learners make a less noisy delta, which bears a longer momentum.
    """
    longest = CAP * math.sqrt(learners) * deltas
    return beta * longest / old if old > longest else beta


def carry(
    algorithm: DiLoCo, wanted: float, commits: int, *, late: float, learners: int, is_short: bool
) -> float:
    """``c + (1 − c)·e``, where ``c`` is 0.5, or 0 in a short round. Any other ``wanted`` holds.

    ``late`` is the share of the learner's steps on the fragment that the commit lacks. If many
    learners keep many such steps, the model gets worse, so the result is then ``c``.
    """
    if wanted != CARRY:
        return wanted
    usual = 0.0 if is_short else CARRY
    early = earliness(algorithm, commits) if late * learners <= LATE_DELTAS else 0.0
    return usual + (1 - usual) * early
