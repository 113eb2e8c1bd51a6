"""The records of what has happened to a run's nodes. They are only for people.

A node stores a *departure* when it leaves, which says why. The *journal* has the other events: a
node has joined, has become the aggregator, or has stopped sending heartbeats. Nothing is deleted.
The keys hold all that a node's state depends on, so two listings are enough to tell it.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated

from gradientmail.core.exchange.exchange import Exchange
from gradientmail.core.exchange.fields import (
    annotated,
    any_text,
    canonical,
    number,
    optional,
    parse,
)
from gradientmail.core.exchange.records import SMALL_LIMIT
from gradientmail.errors import ProtocolError
from gradientmail.events.texts import one_line
from gradientmail.features.departures.keys import (
    DEPARTURES,
    DepartureKey,
    JournalKey,
    departure_key,
    journal_key,
    journal_prefix,
    parse_departure_key,
    parse_journal_key,
)
from gradientmail.mailbox.base import Unreadable, get_at_most
from gradientmail.mailbox.retrying import optional_reads

MOST_READ = 20
"""Of this many departures at most, the details are read. Failures come first, then the newest."""
UNPLANNED = ("failed", "preempted")
"""The reasons that the commands show however long ago the node has left."""


@dataclass(frozen=True, slots=True)
class Details:
    """The JSON content of a departure, or of an entry in the journal."""

    run: Annotated[str, any_text]
    detail: Annotated[str, any_text] = ""
    at: Annotated[float | None, optional(number)] = None


@dataclass(frozen=True, slots=True)
class Departure:
    """Why a node has left. The fields are the keys of ``status --json``."""

    learner: str
    reason: str
    """``finished``, ``stopped``, ``preempted`` or ``failed``."""
    round: int
    """The round that was open."""
    token: str
    """Identifies the node's process, as in its heartbeats."""
    detail: str = ""
    """An error's type, a signal's name, or what has stopped the node."""
    at: float | None = None
    """Seconds since 1970 by the node's clock."""


async def write_departure(exchange: Exchange, departure: Departure) -> None:
    """Store a departure in the run."""
    name = DepartureKey(departure.round, departure.learner, departure.token, departure.reason)
    details = Details(exchange.run_id, departure.detail, departure.at)
    await exchange.mailbox.put_if_absent(departure_key(name), canonical(details))


async def write_entry(exchange: Exchange, entry: JournalKey, at: float | None) -> None:
    """Add an entry to the run's journal. ``at`` is the time in seconds since 1970."""
    key = journal_key(exchange.run_id, entry)
    await exchange.mailbox.put_if_absent(key, canonical(Details(exchange.run_id, at=at)))


async def list_departures(exchange: Exchange, since: int = 0) -> list[DepartureKey]:
    """Return the departures from the round ``since`` on, the oldest first."""
    keys = await exchange.keys(DEPARTURES, since)
    return sorted(filter(None, map(parse_departure_key, keys)))


async def list_journal(exchange: Exchange) -> list[JournalKey]:
    """Return the entries of the run's journal, the oldest first."""
    keys = await exchange.keys(journal_prefix(exchange.run_id))
    return sorted(filter(None, map(parse_journal_key, keys)))


async def read_departures(
    exchange: Exchange, names: Iterable[DepartureKey]
) -> dict[str, Departure]:
    """Read one departure for each node, and return them by node. Another run's are left out."""
    names = sorted(names, key=lambda name: (name.reason == "failed", name), reverse=True)
    reads = (read_details(exchange, departure_key(name)) for name in names[:MOST_READ])
    details = await asyncio.gather(*reads)
    details += [Details(exchange.run_id)] * len(names[MOST_READ:])
    return {
        name.learner: Departure(
            name.learner, name.reason, name.round, name.token, found.detail, found.at
        )
        for name, found in zip(names, details, strict=True)
        if found.run == exchange.run_id  # a deleted run may have left some behind
    }


async def read_details(exchange: Exchange, key: str) -> Details:
    """Return a record's content, with a printable ``detail``; empty if it cannot be read."""
    with suppress(ProtocolError, Unreadable), optional_reads():
        data = await get_at_most(exchange.mailbox, key, SMALL_LIMIT)
        found = annotated(Details)(parse(data or b"", "departure", SMALL_LIMIT), "departure")
        return Details(found.run, one_line(found.detail), found.at)
    return Details(exchange.run_id)
