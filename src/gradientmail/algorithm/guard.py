"""The guard on contributions: one learner's long delta must not spoil what the others have learned.

With ``L`` the length of a delta, and ``R`` the length to expect of it::

    R     = max(median over the round's other deltas, the fragment's usual delta)
    scale = 1       if L ≤ 4·R
            R / L   if L ≤ 8·R
            0       otherwise

Learners that all change together raise each other's ``R``. A learner that goes on as before has the
usual delta on its side. Each delta that ``R`` comes from is first adjusted by ``expected``.
"""

import math
from collections.abc import Container, Mapping, Sequence
from statistics import median_high
from typing import NamedTuple

FAR, ABSURD = 4.0, 8.0
"""A delta is scaled down beyond the first multiple of ``R``, and left out beyond the second."""
FEW = 8
"""Lengths of few elements scatter widely. With ``n`` elements, the limits grow by ``FEW / n``."""
GROWTH, CREEP = 2.0, 1.05
"""A round of one learner lengthens the usual delta by at most the first factor. If its delta was
scaled, it is the second: a sick learner that outlasts the others stays out for many periods."""
FRESH, FRESH_STEPS = 20.0, 400
"""For so many steps, a new Adam may move some tensors this many times as far as an old one."""


class Move(NamedTuple):
    """How far a learner has moved a fragment's trained tensors, and with how much training."""

    length: float
    steps: int
    tokens: int
    local_step: float = math.inf
    """The learner's age. The usual delta has none."""


def expected(own: Move, other: Move) -> float:
    """The length that ``own`` may have if its learner is as healthy as that of ``other``.

    More steps move further, and smaller batches are noisier. A younger learner's rate may still be
    warming up. No factor is below 1, so a doubt counts for ``own``.
    """
    steps = own.steps / other.steps
    noise = math.sqrt(steps * other.tokens / own.tokens)
    age = own.local_step / max(other.local_step, 1)
    return other.length * max(steps, 1.0) * max(noise, 1.0) * max(age, 1.0)


def scales(
    moves: Mapping[str, Move], usual: Move | None, *, elements: int, suspects: Container[str]
) -> dict[str, float]:
    """By learner, the factor for its delta. A delta of length 0 is no measure for the others.

    A learner that is alone in its round is judged only if it is among the ``suspects``, whose
    deltas were scaled in the last period.
    """
    moving = {learner: move for learner, move in moves.items() if move.length}
    ranked = sorted(moving, key=lambda learner: moving[learner].length)
    # Large rounds are compared with an even sample, so that the time stays linear.
    sample = ranked[:: len(ranked) // 32 + 1]
    found = dict.fromkeys(moves, 1.0)
    for learner, own in moving.items():
        others = [expected(own, moving[who]) for who in sample if who != learner]
        lengths = [median_high(others)] if others else []
        if usual is not None and (others or learner in suspects):
            lengths.append(expected(own, usual))
        ratio, leeway = own.length / max(lengths, default=math.inf), 1 + FEW / max(elements, 1)
        if ratio > FAR * leeway:
            found[learner] = 0.0 if ratio > ABSURD * leeway else 1 / ratio
    return found


def next_usual(moves: Sequence[Move], factors: Sequence[float], usual: Move | None) -> Move | None:
    """The usual delta after a round: the median of those that were not scaled.

    If they are an even number and none was scaled, the old one decides between the middle two.
    """
    moving = [move for move in moves if move.length]
    if len(moving) == 1 and usual is not None:
        (own,) = moving
        if min(factors) < 1:
            return usual._replace(length=CREEP * usual.length)
        return Move(min(own.length, GROWTH * expected(own, usual)), own.steps, own.tokens)
    whole = [
        move for move, factor in zip(moves, factors, strict=True) if move.length and factor == 1
    ]
    if usual is not None and len(whole) % 2 == 0 and len(whole) in (0, len(moving)):
        whole.append(usual)
    return Move(*median_high(whole)[:3]) if whole else None


def is_fresh(length: float, usual: float, *, local_step: int, run_step: int) -> bool:
    """Whether a newcomer's fresh optimizer can explain a long delta. It is scaled all the same."""
    return local_step <= min(FRESH_STEPS, run_step / 2) and length <= FRESH * usual
