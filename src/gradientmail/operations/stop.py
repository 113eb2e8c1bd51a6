"""Asks all learners of a run to end at one round."""

import math
import time

from gradientmail.exchange import layout
from gradientmail.exchange.exchange import Exchange
from gradientmail.exchange.records import RoundRecord
from gradientmail.operations.status import newest_round, read_status
from gradientmail.run import Run

NOTICE, NOTICE_SECONDS = 4, 3.0
"""Nodes are given at least this many rounds, and this many seconds, to find a stop request.

They poll for stop requests every second round.
"""
TOO_NEAR = (
    ". That is so soon that some may go past it and end with different models; gm.align then "
    "loads the last commit"
)


async def stop(
    exchange: Exchange, run: Run, *, at_round: int | None = None, at_samples: int | None = None
) -> str:
    """Write a stop request, replacing any older one. Return a sentence on when the run ends.

    By default the run ends once all learners can have read the request. Raises ``ValueError`` for a
    stopping point that has passed, or that the run cannot detect.
    """
    newest = await newest_round(exchange, len(run.fragments))
    record = await exchange.round(newest) if newest >= 0 else None
    if at_samples is not None:
        done = 0 if record is None else record.samples
        if done is None:
            raise ValueError(
                "an older version closed rounds without counting samples: use --at-round"
            )
        if at_samples <= done:
            raise ValueError(f"the run has {done:,} samples already")
        key, text = layout.stop_key("samples", at_samples), f"after {at_samples:,} samples"
    else:
        number = newest + _notice(run, record) if at_round is None else at_round
        if number <= newest:
            raise ValueError(f"round {newest} is committed already")
        key, text = layout.stop_key("round", number), f"after round {number}"
        if record is not None and number < newest + _notice(run, record):
            text += TOO_NEAR
    if layout.parse_stop_key(key) is None:
        raise ValueError("no run gets that far: pass a smaller number")
    older = set(await exchange.keys(layout.STOPS)) - {key}
    await exchange.mailbox.put_if_absent(key, b"{}")  # first, so a request always exists
    await exchange.delete(older)
    if record is not None and record.closed_at is None:
        text += (
            "; a node of an older version closed the newest round, and nodes of that version "
            "ignore stop requests"
        )
    status = await read_status(exchange, time.time())
    states = {one.state for one in status.learners} if status is not None else set[str]()
    if states <= {"left"}:
        text += ". No learner is in the run now, so that applies to those that start next"
    elif states <= {"left", "silent"}:
        text += (
            ". By this machine's clock, no learner has given a sign of life for minutes. If they "
            "have died, the request applies to those that start next"
        )
    if states <= {"left", "silent"}:
        text += "; stop --cancel withdraws it"
    return f"the learners end {text}"


def _notice(run: Run, record: RoundRecord | None) -> int:
    """The number of rounds that may be published before every learner has read the request."""
    seconds = (record.estimates.quorum or 0) + (record.estimates.sync or 0) if record else 0
    quick = math.ceil(NOTICE_SECONDS / max(seconds, 0.05)) if seconds else 0
    return run.algorithm.in_flight + max(NOTICE, quick)


async def cancel(exchange: Exchange) -> bool:
    """Withdraw the stop request; return whether there was one."""
    keys = await exchange.keys(layout.STOPS)
    await exchange.delete(keys)
    return bool(keys)
