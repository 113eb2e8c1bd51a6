"""What has happened in a run, for ``report``: joins, departures, aggregators and gaps."""

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import pairwise
from statistics import fmean
from typing import NamedTuple

from gradientmail.commands.runs.learners import NodeRecords, gaps_of
from gradientmail.commands.runs.overview import stall_seconds
from gradientmail.commands.runs.records import RECENT
from gradientmail.events.base import shown_seconds
from gradientmail.features.admission.jobs import JobLog
from gradientmail.features.departures.keys import departure_key, journal_key
from gradientmail.features.departures.node_histories import JOINED, LOST, MERGES, end_of
from gradientmail.features.departures.records import read_details
from gradientmail.node.records import ExtendedExchange, ExtendedRound
from gradientmail.verification.reading import read_concurrently

MOST_EVENTS = 300
"""A timeline has at most this many events. Failures and losses come first, then the newest."""
LOST_IN_WORDS = "stopped sending heartbeats"
BECAME_AGGREGATOR = "became the aggregator"
CHANGED = "changed the job"
GAP = "gap"
ALARMING = ("failed", LOST_IN_WORDS)
LAST = 10**9
"""The rank of what happens at a round's commit, after all joins and departures in that round."""


class Happening(NamedTuple):
    """An event of a timeline. Events sort in their order, which needs no clock."""

    round: int
    rank: float
    """Its place among the events of its round."""
    node: str
    what: str
    key: str = ""
    """The record that has its ``detail`` and its time, if there is one."""
    detail: str = ""
    at: float = 0.0
    """Seconds since 1970 by the clock of the node that has recorded it; 0 if unknown."""


async def read_timeline(
    exchange: ExtendedExchange, fleet: NodeRecords, records: Sequence[ExtendedRound]
) -> tuple[list[Happening], int]:
    """Return up to ``MOST_EVENTS`` events in order, and the number of those that are left out."""
    events = [*_recorded(exchange.run_id, fleet), *_in_rounds(records)]
    events += await _changes(exchange)
    events.sort(key=lambda event: (event.what in ALARMING, event), reverse=True)
    shown = {event.key: event for event in events[:MOST_EVENTS] if event.key}
    timeline = [event for event in events[:MOST_EVENTS] if not event.key]
    async for key, found in read_concurrently(shown, partial(read_details, exchange)):
        if found.run == exchange.run_id:
            timeline.append(shown[key]._replace(detail=found.detail, at=found.at or 0.0))
    return sorted(timeline), max(len(events) - MOST_EVENTS, 0)


async def _changes(exchange: ExtendedExchange) -> list[Happening]:
    log = JobLog(exchange.mailbox, exchange.run_id)
    keys = (await log.keys())[1:][-MOST_EVENTS:]
    return [
        Happening(each.round, -1, each.learner, CHANGED, "", ", ".join(each.changes), each.at or 0)
        async for _, each in read_concurrently(keys, log.read)
        if each and each.changes
    ]


def _recorded(run_id: str, fleet: NodeRecords) -> Iterator[Happening]:
    joins = {entry.token: entry for entry in fleet.journal if entry.kind == JOINED}
    for departure in fleet.departures:
        number, rank = end_of(departure.round, joins.get(departure.token))
        key = departure_key(departure)
        yield Happening(number, rank - 0.5, departure.learner, departure.reason, key)
    lost: set[tuple[str, str, int]] = set()
    for entry in fleet.journal:
        key = journal_key(run_id, entry)
        if entry.kind == JOINED:
            yield Happening(entry.round, entry.number, entry.learner, "joined", key)
        elif entry.kind == MERGES:
            yield Happening(entry.round, LAST + 1, entry.learner, BECAME_AGGREGATOR, key)
        elif entry.kind == LOST and (entry.learner, entry.token, entry.number) not in lost:
            lost.add((entry.learner, entry.token, entry.number))  # several nodes may record it
            number, rank = end_of(entry.round, joins.get(entry.token))
            yield Happening(number, rank - 0.5, entry.learner, LOST_IN_WORDS, key)


def _in_rounds(records: Sequence[ExtendedRound]) -> Iterator[Happening]:
    """The gaps between commits, and the terms of dedicated aggregators, which keep no journal."""
    pairs = [pair for pair in pairwise(records) if pair[1].round == pair[0].round + 1]
    gaps = [sum(gaps_of(pair)) for pair in pairs]
    for index, (before, after) in enumerate(pairs):
        at = after.closed_at or 0.0
        nearby = gaps[max(index - RECENT, 0) : index] + gaps[index + 1 : index + RECENT]
        if gaps[index] > stall_seconds(fmean(nearby or [0.0])):
            detail = f"no round was committed for {shown_seconds(gaps[index])}"
            yield Happening(after.round, LAST, "", GAP, detail=detail, at=at)
        if after.merger and after.merger != before.merger:
            yield Happening(after.round, LAST + 1, after.merger, BECAME_AGGREGATOR, at=at)
