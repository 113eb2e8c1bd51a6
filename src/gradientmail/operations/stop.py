"""Asks all learners of a run to end at one round."""

import math
import time
from contextlib import suppress

from gradientmail.errors import GradientMailError, ProtocolError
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
TOO_LATE = ". But the earlier request is so near that some learners may end there all the same"
REACHED = ". But the run has reached an earlier request, and learners that obey it have ended"
STAYS = ". This request stays in the mailbox and also applies to the next job on this run"

type Request = tuple[str, int]
"""The round or the total of samples after which the learners end."""


async def stop(
    exchange: Exchange, run: Run, *, at_round: int | None = None, at_samples: int | None = None
) -> str:
    """Write a stop request, replacing any older one. Return a sentence on when the run ends.

    By default the run ends once all learners can have read the request. Raises ``ValueError`` for a
    stopping point that has passed, or that the run cannot detect.
    """
    record = await _newest(exchange, run)
    stored = await exchange.keys(layout.STOPS)
    earlier = {one for one in map(layout.parse_stop_key, stored) if one is not None}
    request = _request(run, record, earlier, at_round, at_samples)
    unit, number = request
    key = layout.stop_key("round" if unit == "round" else "samples", number)
    if layout.parse_stop_key(key) is None:
        raise ValueError("no run gets that far: pass a smaller number")
    text = f"after round {number}" if unit == "round" else f"after {number:,} samples"
    if request not in earlier and _is_near(run, record, request):
        text += TOO_NEAR
    elif caution := _caution(run, record, earlier - {request}):
        text += caution + (STAYS if caution == REACHED else "")
    await exchange.mailbox.put_if_absent(key, b"{}")  # first, so a request always exists
    await exchange.delete(set(stored) - {key})
    if record is not None and record.closed_at is None:
        text += (
            "; a node of an older version closed the newest round, and nodes of that version "
            "ignore stop requests"
        )
    with suppress(GradientMailError, OSError):  # the request stands, so this is no failure
        text += await _if_nobody_trains(exchange)
    return f"the learners end {text}"


async def _if_nobody_trains(exchange: Exchange) -> str:
    """A remark if no live learner will read the request; otherwise empty."""
    status, text = await read_status(exchange, time.time()), ""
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
    return text


async def _newest(exchange: Exchange, run: Run) -> RoundRecord | None:
    newest = await newest_round(exchange, len(run.fragments))
    return await exchange.round(newest) if newest >= 0 else None


def _request(
    run: Run,
    record: RoundRecord | None,
    earlier: set[Request],
    at_round: int | None,
    at_samples: int | None,
) -> Request:
    """The request to write. Without a number, an earlier one stays if its round comes sooner."""
    newest, done = (-1, 0) if record is None else (record.round, record.samples)
    if at_samples is not None:
        if done is None:
            raise ValueError(
                "an older version closed rounds without counting samples: use --at-round"
            )
        if at_samples <= done:
            raise ValueError(f"the run has {done:,} samples already")
        return "samples", at_samples
    if at_round is None:
        ahead = [number for unit, number in earlier if unit == "round" and number > newest]
        return "round", min([newest + _notice(run, record), *ahead])
    if at_round <= newest:
        raise ValueError(f"round {newest} is committed already")
    return "round", at_round


def _is_near(run: Run, record: RoundRecord | None, request: Request) -> bool:
    """Whether the request's round is ahead, but comes before all learners can learn of a change."""
    unit, number = request
    if record is None:
        return False
    if unit == "round":
        return 0 < number - record.round < _notice(run, record)
    if not record.samples:
        return False
    rounds = (number - record.samples) * (record.round + 1) / record.samples
    return 0 < rounds + run.algorithm.in_flight < _notice(run, record)


def _notice(run: Run, record: RoundRecord | None) -> int:
    """The number of rounds that may be published before every learner has read the request."""
    seconds = 0.0
    if record is not None:
        known = record.estimates
        gap_seconds = (known.step or 0) * run.schedule.gap(record.round)
        # While a learner is missing, a round is nearly all grace. Longer graces soon pass.
        grace = min(record.grace_seconds, gap_seconds)
        # The average includes the run's startup and past pauses.
        quorum = min(known.quorum or 0, max(record.quorum_seconds, gap_seconds))
        seconds = max(quorum + (known.sync or 0), grace)
    quick = math.ceil(NOTICE_SECONDS / max(seconds, 0.05)) if seconds else 0
    return run.algorithm.in_flight + max(NOTICE, quick)


def _caution(run: Run, record: RoundRecord | None, requests: set[Request]) -> str:
    """A sentence if learners may obey one of ``requests`` even if it is withdrawn now."""
    if record is None:
        return ""
    passed = [record.round - number for unit, number in requests if unit == "round"]
    if any(0 <= rounds <= len(run.fragments) for rounds in passed):  # a flush adds rounds
        return REACHED
    return TOO_LATE if any(_is_near(run, record, one) for one in requests) else ""


async def caution_of_cancelling(exchange: Exchange, run: Run) -> str:
    """A sentence if it may be too late to withdraw the request; else empty."""
    requests = set(filter(None, map(layout.parse_stop_key, await exchange.keys(layout.STOPS))))
    with suppress(ProtocolError):  # the request of a damaged run can be withdrawn too
        return _caution(run, await _newest(exchange, run), requests)
    return ""


async def cancel(exchange: Exchange) -> bool:
    """Withdraw the stop request; return whether there was one."""
    keys = await exchange.keys(layout.STOPS)
    await exchange.delete(keys)
    return bool(keys)
