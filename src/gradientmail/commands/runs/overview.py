"""The state of a run and of its nodes, on which ``status``, ``list`` and ``report`` agree."""

import asyncio
import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Literal

from gradientmail.commands.runs.learners import (
    LearnerStatus,
    NodeRecords,
    Rounds,
    gaps_of,
    learners_of,
    names_in,
    read_fleet,
    timeout_of,
)
from gradientmail.commands.runs.records import RECENT, newest_round, read_records
from gradientmail.core.exchange import layout
from gradientmail.core.exchange.node_ids import is_merger
from gradientmail.features.departures.node_histories import MERGES
from gradientmail.features.departures.node_states import PAUSE_SECONDS
from gradientmail.features.job.holdings import CountReason
from gradientmail.features.job.keys import END, early_stop_key, parse_stop_key
from gradientmail.features.job.ledger import JobLedger
from gradientmail.node.records import ExtendedExchange, ExtendedRound
from gradientmail.node.run import ExtendedRun
from gradientmail.verification.reading import sound_round

OVERRUN = 8
"""Nodes that read a stop request late may publish this many rounds after the stop."""
EARLIER = 8
"""This many earlier rounds are searched for a node that is in none of the recent ones."""
STALL_ROUNDS = 5
"""A run has stalled if no commit has come in the usual time of this many rounds."""
STALL_SECONDS = 60.0
"""A shorter wait than this is never a stall."""
SECOND_LOOK_SECONDS = 15.0
"""If a run seems to stand still, a command waits up to this long for another round."""
MOST_SKEW_SECONDS = 86_400.0
"""A run that seems to stand still for longer than this is not explained by a wrong clock."""

type Phase = Literal["new", "starting", "training", "paused", "stopped early", "left", "finished"]
PHASES: dict[Phase, str] = {
    "new": "the run has had no nodes yet",
    "starting": "the run is starting",
    "training": "the run is training",
    "paused": "the run is paused",
    "stopped early": "the run has stopped early",
    "left": "the run is finished",
    "finished": "the run is finished",
}
"""Each phase in words. ``left`` is for a run without a length, which its nodes have ended."""


@dataclass(frozen=True, slots=True)
class Overview:
    """The phase of a run and the states of its nodes, with the records that they follow from."""

    phase: Phase
    newest: int
    """The newest committed round, or −1 if there is none."""
    records: Sequence[ExtendedRound]
    """The readable ones of the recent rounds."""
    commit_seconds: float | None
    """The age of the newest round."""
    round_seconds: float | None
    """The mean time between the recent commits, without the pause before ``joined_at``."""
    joined_at: float
    """When the first of the present nodes joined; 0 if unknown."""
    leases: Sequence[str]
    fleet: NodeRecords
    learners: tuple[LearnerStatus, ...]
    progress: float | None
    """The share of ``total_samples`` that is committed; None without that option."""
    count_reason: CountReason | None
    """Why the job ends by its samples, if it does."""
    stop: tuple[str, int] | None
    """The stop request's unit (``round`` or ``samples``) and number, unless it is outdated."""
    passed_stop: tuple[str, int] | None
    """Like ``stop``, for a request after which the run has trained on."""


def stall_seconds(round_seconds: float) -> float:
    """After how long without a commit a run has stalled, if its rounds usually take this long."""
    return max(STALL_ROUNDS * round_seconds, STALL_SECONDS)


def is_reached(stop: tuple[str, int] | None, newest: int, samples: int | None) -> bool:
    """Whether a run with this ``newest`` round has reached the point of a stop request."""
    if stop is None:
        return False
    unit, number = stop
    return (newest if unit == "round" else samples or 0) >= number


async def observe(exchange: ExtendedExchange, run: ExtendedRun, now: float) -> Overview:
    """Like ``read_overview``, but wait briefly for another round if only clocks say none comes."""
    overview = await read_overview(exchange, run, now)
    age = overview.commit_seconds or 0.0
    usual = overview.round_seconds or 0.0
    expected = [node for node in overview.learners if node.is_expected]
    seems_still = age > stall_seconds(usual) or (age > usual and all(x.absence for x in expected))
    if not expected or overview.phase == "finished" or not seems_still or age > MOST_SKEW_SECONDS:
        return overview
    longest = max(gaps_of(overview.records), default=SECOND_LOOK_SECONDS)
    for waited in range(1, math.ceil(min(1 + 2 * longest, SECOND_LOOK_SECONDS)) + 1):
        await asyncio.sleep(1)
        if await sound_round(exchange, overview.newest + 1):
            return await read_overview(exchange, run, now + waited, has_just_committed=True)
    return overview


async def read_overview(
    exchange: ExtendedExchange,
    run: ExtendedRun,
    now: float,
    *,
    recent: int = RECENT,
    has_just_committed: bool = False,
) -> Overview:
    """Read the state at the time ``now``, from this many ``recent`` rounds."""
    newest = await newest_round(exchange, run)
    records = await read_records(exchange, range(newest + 1)[-recent:])
    leases = await exchange.keys(layout.LEASES)
    fleet = await read_fleet(exchange, leases)

    age = None
    if records and records[-1].closed_at:
        age = 0.0 if has_just_committed else max(now - records[-1].closed_at, 0.0)
    rounds = Rounds(
        records,
        fragments=len(run.fragments),
        in_flight=run.algorithm.in_flight,
        commit_seconds=math.inf if age is None else age,
        earlier=await _earlier_records(exchange, records, fleet),
    )
    learners = learners_of(fleet, rounds, now)
    if age and (own_age := _age_by_slow_aggregator(records[-1], fleet, learners, now)) is not None:
        age = min(age, own_age)
        learners = learners_of(fleet, replace(rounds, commit_seconds=age), now)
    alive = (fleet.beats[node.learner] for node in learners if node.is_alive)
    joined_at = min((beat.since or 0.0 for beat in alive), default=0.0)

    total = run.algorithm.total_samples
    samples = records[-1].samples_so_far if records else run.manifest.samples
    progress = None
    count_reason = None
    if total is not None:
        ledger = await _ledger(exchange, run, records)
        progress = 1.0 if ledger.is_finished else min(samples / total, 0.999)
        count_reason = ledger.count_reason
    request = next(filter(None, map(parse_stop_key, leases)), None)
    stop = await _pending_stop(exchange, run, request, records)
    has_stopped = early_stop_key(newest + 1) in leases or is_reached(stop, newest, samples)

    phase: Phase
    if progress == 1 or END in leases:
        phase = "finished"
    elif any(node.is_expected and not node.absence for node in learners):
        phase = "training" if newest >= 0 else "starting"
    elif has_stopped:
        phase = "stopped early"
    elif newest < 0 and all(map(is_merger, fleet.histories)):
        phase = "new"
    else:
        phase = "left" if total is None and not _was_interrupted(fleet, learners) else "paused"
    return Overview(
        phase=phase,
        newest=newest,
        records=records,
        commit_seconds=age,
        round_seconds=_round_seconds(records, joined_at),
        joined_at=joined_at,
        leases=leases,
        fleet=fleet,
        learners=learners,
        progress=progress,
        count_reason=count_reason,
        stop=stop,
        passed_stop=None if stop else request,
    )


async def _ledger(
    exchange: ExtendedExchange, run: ExtendedRun, records: Sequence[ExtendedRound]
) -> JobLedger:
    """Return the run's ledger as of the last of these ``records``."""
    newest = range(records[-1].round + 1)[-len(run.fragments) :] if records else ()
    known = {record.round for record in records}
    others = await read_records(exchange, (number for number in newest if number not in known))
    return run.ledger([*others, *records])


def _was_interrupted(fleet: NodeRecords, learners: Sequence[LearnerStatus]) -> bool:
    """Whether a node has failed or gone silent, or the last one to leave was preempted."""
    is_preempted = any(last.reason == "preempted" for last in fleet.departures[-1:])
    return is_preempted or any(node.absence in ("failed", "silent") for node in learners)


def _age_by_slow_aggregator(
    newest: ExtendedRound, fleet: NodeRecords, learners: Sequence[LearnerStatus], now: float
) -> float | None:
    """The newest round's age at its aggregator's last heartbeat, if that node's clock is behind.

    It is behind if the node is known to be alive, although its heartbeat seems to have expired.
    """
    terms = [entry.learner for entry in fleet.journal if entry.kind == MERGES]
    alive = {node.learner for node in learners if node.is_alive}
    if newest.merger or not terms or terms[-1] not in alive:
        return None
    beat = fleet.beats[terms[-1]]
    if beat.at is None or now - beat.at <= timeout_of(beat):
        return None
    return max(beat.at - (newest.closed_at or 0.0), 0.0)


async def _earlier_records(
    exchange: ExtendedExchange, records: Sequence[ExtendedRound], fleet: NodeRecords
) -> list[ExtendedRound]:
    """Sample over ``PAUSE_SECONDS`` before ``records``, if a lease's holder is in none of them."""
    gaps = gaps_of(records)
    holders = (name for name in fleet.beats if name not in fleet.absences)
    watched = {name for name in holders if not fleet.history_of(name).lost}
    if not sum(gaps) or not watched.difference(*map(names_in, records)):
        return []
    end = records[0].round
    start = max(end - math.ceil(1.5 * PAUSE_SECONDS / statistics.fmean(gaps)), 0)
    return await read_records(exchange, range(start, end, 1 + (end - start) // EARLIER))


def _round_seconds(records: Sequence[ExtendedRound], joined: float) -> float | None:
    times = [record.closed_at for record in records if record.closed_at]
    gaps = [max(end - start, 0.0) for start, end in pairwise(times) if not start < joined < end]
    return statistics.fmean(gaps) if sum(gaps) > 0 else None


async def _pending_stop(
    exchange: ExtendedExchange,
    run: ExtendedRun,
    stop: tuple[str, int] | None,
    records: Sequence[ExtendedRound],
) -> tuple[str, int] | None:
    """The stop request; None if the run has gone on for longer than its nodes take to leave."""
    learners = len({part.learner for record in records for part in record.participants})
    newest = records[-1].round if records else -1
    flushed = len(run.fragments) * learners if run.algorithm.flush_on_close else 0
    past = newest - OVERRUN - run.algorithm.in_flight - flushed
    if stop is None or past < 0:
        return stop
    unit, number = stop
    if unit == "round":
        return stop if number > past else None
    record = await sound_round(exchange, past)
    return stop if record is None or number > (record.samples or 0) else None
