"""Computes a run's loss, speed and sync interval (``period``) from its records, for reports."""

from collections import deque
from collections.abc import Sequence
from itertools import pairwise
from statistics import fmean
from typing import NamedTuple

from gradientmail.core.exchange.records import Participant, RoundRecord
from gradientmail.features.diagnostics.fields import TalliedRound
from gradientmail.features.metrics.fields import EVERYONE
from gradientmail.features.timing.fields import TimedRound

STALL_RATIO = 4
"""A round has stalled if it took over this many times as long as a later one."""
BURST_ROUNDS = 8
"""After a stall, up to this many rounds close in a burst, with the steps made meanwhile."""


class _Mark(NamedTuple):
    """A node's step count at the time of a commit. Two of these give the node's speed."""

    closed_at: float
    local_step: int


def period_steps(records: Sequence[RoundRecord], fragments: int) -> int | None:
    """The steps that the quickest node made in a sync interval. The rounds of a flush have none."""
    gaps = list[int]()
    for before, after in pairwise(records):
        earlier = {part.learner: part.local_step for part in before.participants}
        in_both = (part for part in after.participants if part.learner in earlier)
        gap = max((part.local_step - earlier[part.learner] for part in in_both), default=-1)
        least = 0 if _has_bursts(after) else 1
        if gap >= least and after.round == before.round + 1:
            gaps.append(gap)
    while gaps and not gaps[-1]:  # they may belong to a flush
        gaps.pop()
    whole = gaps[len(gaps) % fragments :] or gaps  # fragments of unequal size have unequal gaps
    return round(fmean(whole) * fragments) if whole else None


def period_limit(record: RoundRecord) -> str:
    """What limits the sync interval, in words; empty if it is fixed, or already short enough."""
    period = TimedRound.of(record).period
    if period is None or not period.cause:
        return ""
    of_the_run = {
        "polls": "polls",
        "egress": "the price of egress",
        "requests": "the price of requests",
        "quota": "the quota of requests",
        "files": "the number of stored files",
        "delay": "the delay of commits",
    }
    cause = of_the_run.get(period.cause, f"{period.node}'s {period.cause}")
    if period.merger_halves:
        return f"{cause} (gradientmail merge near the store would halve it)"
    return cause


def mean_speed(records: Sequence[RoundRecord], most: int = EVERYONE) -> float | None:
    """The mean of ``samples_per_second`` over time; None if it is unknown."""
    times = [TalliedRound.of(record).closed_at or 0.0 for record in records]
    found = zip(samples_per_second(records, most)[1:], pairwise(times), strict=True)
    timed = [(rate, end - start) for rate, (start, end) in found if rate and end > start > 0]
    if not timed:
        return None
    rates, seconds = zip(*timed, strict=True)
    return fmean(rates, seconds)


def samples_per_second(records: Sequence[RoundRecord], most: int = EVERYONE) -> list[float | None]:
    """The run's speed at each record: the sum of the speeds of the record's nodes.

    A node's speed is measured from the previous record in which it took part, and in a burst
    from before the stall. If a record has more than ``most`` nodes, the sum is extrapolated from
    the first ``most``.
    """
    marks_by_learner: dict[str, deque[_Mark]] = {}
    speeds: list[float | None] = []
    for record in map(TalliedRound.of, records):
        if record.closed_at is None:
            speeds.append(None)
            continue
        rates = []
        shares_steps = _has_bursts(record)
        for part in record.participants[:most]:
            marks = marks_by_learner.setdefault(part.learner, deque(maxlen=BURST_ROUNDS + 1))
            if marks and part.local_step < marks[-1].local_step:
                marks.clear()  # a restarted node counts from 0 again
            if marks and part.local_step == marks[-1].local_step and shares_steps:
                continue  # the round shares its step with the one before
            if marks and part.steps and record.closed_at > marks[-1].closed_at:
                rates.append(_learner_speed(part, record.closed_at, marks))
            marks.append(_Mark(record.closed_at, part.local_step))
        counted_share = min(most / max(len(record.participants), 1), 1.0)
        speeds.append(sum(rates) / counted_share if rates else None)
    return speeds


def _learner_speed(part: Participant, closed_at: float, marks: Sequence[_Mark]) -> float:
    """Return a node's samples a second since its last mark, or since before the last stall."""
    since = marks[-1]
    round_seconds = closed_at - since.closed_at
    for start, end in pairwise(marks):
        if end.closed_at - start.closed_at > STALL_RATIO * round_seconds:
            since = start
    samples = (part.local_step - since.local_step) * part.tokens / part.steps
    return samples / max(closed_at - since.closed_at, round_seconds)


def _has_bursts(record: RoundRecord) -> bool:
    period = TimedRound.of(record).period
    return period is not None and period.bursts > 0
