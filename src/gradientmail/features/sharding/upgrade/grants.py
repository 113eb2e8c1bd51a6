"""Finds out how much of a grant a run of 0.5.0 to 0.10.0 holds, which has no ledger.

Such a grant says how many positions its node had ``trained`` by a ``step``, and how many it took
``per_step``. It was written in a ``round``, by a loop that ran ``since`` another.
"""

import asyncio
from collections.abc import Awaitable, Callable

from gradientmail.core.exchange.records import RoundRecord
from gradientmail.features.sharding.cursors import Grant
from gradientmail.utils.spans import Spans, size_of, split

SILENT_PERIODS = 3
"""A node that is in no commit for this many sync intervals has stopped training."""


async def uncommitted(
    grant: Grant, read: Callable[[int], Awaitable[RoundRecord | None]], fragments: int, end: int
) -> Spans:
    """Return a grant's spans, less what all fragments had of an older one before round ``end``."""
    pace = grant.pace
    if pace is None or not all(type(value) in (int, float) for value in pace.values()):
        return grant.spans
    steps = [0] * fragments
    done = 0
    size = size_of(grant.spans)
    heard = int(pace["round"]) // fragments
    period = max(heard - 1, 0)
    while period <= heard + SILENT_PERIODS and done < size:
        rounds = range(period * fragments, min((period + 1) * fragments, end))
        for record in filter(None, await asyncio.gather(*map(read, rounds))):
            part = record.part_of(grant.learner)
            if part and part.merged_steps and record.round >= pace["since"]:
                steps[record.round % fragments] = part.local_step
                heard = max(heard, period)
        if all(steps):
            later = (min(steps) - pace["step"]) * pace["per_step"]
            done = round(pace["trained"] + min(max(later, -pace["trained"]), size))
        period += 1
    return split(grant.spans, done)[1]
