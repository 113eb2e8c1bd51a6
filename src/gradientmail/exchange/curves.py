"""A run's loss, speed and period, computed from its records for reports."""

from collections import deque
from collections.abc import Sequence
from itertools import pairwise
from statistics import fmean

from gradientmail.exchange.records import RoundRecord

LOSS = "loss"
EVERYONE = 2**31
BURST, BURST_ROUNDS = 4, 8
"""After a stall, the waiting rounds close in a burst, with the steps that were made meanwhile. A
round is part of a burst if one of the last ``BURST_ROUNDS`` took over ``BURST`` times as long."""


def mean_loss(records: Sequence[RoundRecord], most: int = EVERYONE) -> float | None:
    """The sample-weighted mean loss, or None if no learner reported a loss.

    Only the first ``most`` learners of each record count, each as far as the guard has let it.
    """
    those = [one for record in records for one in record.participants[:most]]
    parts = [(dict(one.metrics).get(LOSS), one.tokens * one.scale) for one in those]
    known = [(loss, tokens) for loss, tokens in parts if loss is not None]
    total = sum(tokens for _, tokens in known)
    return sum(loss * tokens for loss, tokens in known) / total if total else None


def period_steps(records: Sequence[RoundRecord], fragments: int) -> int | None:
    """The steps that the quickest learner made in a period. The rounds of a flush have none."""
    gaps = list[int]()
    for before, after in pairwise(records):
        was = {one.learner: one.local_step for one in before.participants}
        made = (
            one.local_step - was[one.learner] for one in after.participants if one.learner in was
        )
        least = 0 if after.period and after.period.bursts else 1
        if (gap := max(made, default=-1)) >= least and after.round == before.round + 1:
            gaps.append(gap)
    while gaps and not gaps[-1]:  # they may belong to a flush
        gaps.pop()
    whole = gaps[len(gaps) % fragments :] or gaps  # fragments of unequal size have unequal gaps
    return round(fmean(whole) * fragments) if whole else None


def period_limit(record: RoundRecord) -> str:
    """What limits the period, in words; empty if it is fixed, or as short as the run wants it."""
    if (period := record.period) is None or not period.cause:
        return ""
    of_the_run = {"polls": "polls", "egress": "the price of egress"}
    cause = of_the_run.get(period.cause, f"{period.node}'s {period.cause}")
    return cause + " (gradientmail merge beside the store would halve it)" * period.merger_halves


def mean_speed(records: Sequence[RoundRecord], most: int = EVERYONE) -> float | None:
    """The mean of ``samples_per_second`` over time; None if it is unknown."""
    times = [record.closed_at or 0.0 for record in records]
    found = zip(samples_per_second(records, most)[1:], pairwise(times), strict=True)
    timed = [(rate, end - start) for rate, (start, end) in found if rate and end > start > 0]
    if not timed:
        return None
    rates, seconds = zip(*timed, strict=True)
    return fmean(rates, seconds)


def samples_per_second(records: Sequence[RoundRecord], most: int = EVERYONE) -> list[float | None]:
    """The run's speed at each record: the sum of the speeds of the record's learners.

    A learner's speed is measured from the previous record in which it took part, and in a burst
    from before the stall. If a record has more than ``most`` learners, the sum is extrapolated from
    the first ``most``.
    """
    marks: dict[str, deque[tuple[float, int]]] = {}
    found: list[float | None] = []
    for record in records:
        rates = []
        for part in record.participants[:most]:
            if record.closed_at is None:
                continue
            own = marks.setdefault(part.learner, deque(maxlen=BURST_ROUNDS + 1))
            if own and part.local_step < own[-1][1]:  # a restarted learner counts from 0 again
                own.clear()
            if own and part.local_step == own[-1][1] and record.period and record.period.bursts:
                continue  # the round shares its step with the one before
            if own and part.steps and (seconds := record.closed_at - own[-1][0]) > 0:
                stalls = (
                    start
                    for start, end in reversed([*pairwise(own)])
                    if end[0] - start[0] > BURST * seconds
                )
                since, step = next(stalls, own[-1])
                samples = (part.local_step - step) * part.tokens / part.steps
                rates.append(samples / max(record.closed_at - since, seconds))
            own.append((record.closed_at, part.local_step))
        share = min(most / max(len(record.participants), 1), 1.0)
        found.append(sum(rates) / share if rates else None)
    return found
