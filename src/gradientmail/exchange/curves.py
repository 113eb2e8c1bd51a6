"""A run's loss and speed, computed from its records for reports."""

from collections.abc import Sequence
from itertools import pairwise
from statistics import fmean, median

from gradientmail.exchange.records import Participant, RoundRecord

LOSS = "loss"
EVERYONE = 2**31
BURST = 4
"""After a takeover, the rounds that have waited close in a burst. A rate counts as part of such a
burst if it is over this multiple of the median rate."""


def mean_loss(records: Sequence[RoundRecord], most: int = EVERYONE) -> float | None:
    """The sample-weighted mean loss, or None if no learner reported a loss.

    Only the first ``most`` learners of each record count.
    """
    those = [one for record in records for one in record.participants[:most]]
    parts = [(dict(one.metrics).get(LOSS), one.tokens) for one in those]
    known = [(loss, tokens) for loss, tokens in parts if loss is not None]
    total = sum(tokens for _, tokens in known)
    return sum(loss * tokens for loss, tokens in known) / total if total else None


def mean_speed(records: Sequence[RoundRecord], most: int = EVERYONE) -> float | None:
    """The mean of ``samples_per_second`` over time, without bursts; None if it is unknown."""
    times = [record.closed_at or 0.0 for record in records]
    found = zip(samples_per_second(records, most)[1:], pairwise(times), strict=True)
    timed = [(rate, end - start) for rate, (start, end) in found if rate and end > start > 0]
    if not timed:
        return None
    highest = BURST * median(rate for rate, _ in timed)
    rates, seconds = zip(*(one for one in timed if one[0] <= highest), strict=True)
    return fmean(rates, seconds)


def samples_per_second(records: Sequence[RoundRecord], most: int = EVERYONE) -> list[float | None]:
    """The run's speed at each record: the sum of the speeds of the record's learners.

    A learner's speed is measured from the previous record in which it took part. If a record has
    more than ``most`` learners, the sum is extrapolated from the first ``most``.
    """
    last: dict[str, tuple[float, Participant]] = {}
    found: list[float | None] = []
    for record in records:
        rates = []
        for part in record.participants[:most]:
            if record.closed_at is None:
                continue
            before = last.get(part.learner)
            last[part.learner] = record.closed_at, part
            if before is not None and record.closed_at > before[0] and part.steps:
                steps = part.local_step - before[1].local_step
                if steps >= 0:  # a restarted learner counts from 0 again
                    rates.append(steps * part.tokens / part.steps / (record.closed_at - before[0]))
        share = min(most / max(len(record.participants), 1), 1.0)
        found.append(sum(rates) / share if rates else None)
    return found
