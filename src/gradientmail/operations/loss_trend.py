"""The course of a run's loss, without the shifts that come from learners with different data."""

import math
from collections import deque
from collections.abc import Sequence
from itertools import pairwise

from gradientmail.exchange.records import RoundRecord
from gradientmail.watching.pace import LOSS

ABSENT = 4
"""A learner is a newcomer if it is in none of this many records before."""
NEWCOMERS = 0.2
"""The trend begins anew if this share of a round's learners are newcomers. The model must now fit
their data too, which may raise the others' losses."""


def loss_trend(records: Sequence[RoundRecord]) -> tuple[tuple[int, float], ...]:
    """Pairs of round and loss, in which each learner is compared only with itself.

    This is a chain-linked index that ends at the newest round's mean loss.
    """
    trend: list[tuple[int, float]] = []
    recent: deque[dict[str, float]] = deque(maxlen=ABSENT)  # by learner, its loss minus the level
    for record in records:
        told = {part.learner: dict(part.metrics).get(LOSS) for part in record.participants}
        if not (losses := {who: loss for who, loss in told.items() if loss is not None}):
            continue
        offsets = {who: offset for one in recent for who, offset in one.items()}
        known = [loss - offsets[who] for who, loss in losses.items() if who in offsets]
        if len(losses) - len(known) >= NEWCOMERS * len(losses) and not _has_doubled(trend):
            trend.clear()
        level = _mean(known or list(losses.values()))
        trend.append((record.round, level))
        recent.append({who: loss - level for who, loss in losses.items()})
    shift = _mean(list(recent[-1].values())) if recent else 0.0
    return tuple((number, level + shift) for number, level in trend if math.isfinite(level + shift))


def _has_doubled(trend: Sequence[tuple[int, float]]) -> bool:
    """Whether the last two losses are over twice the best two. Newcomers must not hide that."""
    pairs = list(pairwise(level for _, level in trend))
    return bool(pairs) and min(pairs[-1]) > 2 * min(map(max, pairs)) > 0


def _mean(values: Sequence[float]) -> float:
    """The mean, without overflow."""
    return sum(value / len(values) for value in values)
