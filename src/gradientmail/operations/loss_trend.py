"""The course of a run's loss, without the shifts that come from learners with different data."""

import math
import statistics
from collections import deque
from collections.abc import Sequence
from itertools import pairwise

from gradientmail.exchange.records import RoundRecord
from gradientmail.watching.pace import LOSS

ABSENT = 4
"""A learner is a newcomer if it is in none of this many records before."""
NEWCOMERS = 0.2
"""The trend is reset if this share of a round's learners are newcomers. The model must now fit
their data too, which may raise the others' losses."""
LASTING, CLEAR = 4, 5.0
"""A doubling counts if it lasts for so many records, and is so many times their usual change."""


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
    """Whether the loss has doubled, beyond its noise. Newcomers must not hide that."""
    levels = [level for _, level in trend]
    if len(levels) < 2 * LASTING:
        return False
    best = min(max(levels[i : i + LASTING]) for i in range(len(levels) - LASTING))
    noise = statistics.median(abs(b - a) for a, b in pairwise(levels))
    return min(levels[-LASTING:]) - best > max(abs(best), CLEAR * noise)


def _mean(values: Sequence[float]) -> float:
    """The mean, without overflow."""
    return sum(value / len(values) for value in values)
