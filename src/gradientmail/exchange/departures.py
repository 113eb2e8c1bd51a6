"""The records in which nodes say why they have left a run. They are only for people.

A node stores one when it leaves. A node that joins deletes the record of the node that it takes the
place of, so a record stands for a node that is still away. A node that is killed stores none.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated

from gradientmail.errors import ProtocolError
from gradientmail.events.texts import one_line
from gradientmail.exchange import layout, node_ids
from gradientmail.exchange.exchange import Exchange
from gradientmail.exchange.fields import annotated, any_text, canonical, number, optional, parse
from gradientmail.exchange.layout import DepartureKey
from gradientmail.exchange.records import SMALL_LIMIT
from gradientmail.mailbox.base import Unreadable, get_at_most
from gradientmail.mailbox.retrying import optional_reads

MOST_READ = 20
"""Of this many departures at most, the details are read. Failures come first, then the newest."""
UNPLANNED = ("failed", "preempted")
"""The reasons that the commands show however long ago the node has left."""


@dataclass(frozen=True, slots=True)
class _Details:
    """The JSON content of a departure record. Its key has the node, the round and the reason."""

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
    """An error's type and first line, a signal's name, or what has stopped the node."""
    at: float | None = None
    """Seconds since 1970 by the node's clock."""

    @property
    def is_failure(self) -> bool:
        """Whether an error or a closed terminal has ended the node."""
        return self.reason == "failed"

    @property
    def is_unplanned(self) -> bool:
        """Whether the node has failed or was preempted."""
        return self.reason in UNPLANNED


async def write_departure(exchange: Exchange, departure: Departure) -> None:
    """Store a departure in the run."""
    name = DepartureKey(departure.round, departure.learner, departure.token, departure.reason)
    details = _Details(exchange.run_id, departure.detail, departure.at)
    await exchange.mailbox.put_if_absent(layout.departure_key(name), canonical(details))


async def read_departures(
    exchange: Exchange, learners: Iterable[str] | None = None
) -> dict[str, Departure]:
    """Return the newest departure of each of ``learners``, or of every node that is away."""
    newest = {name.learner: name for name in await _list(exchange)}
    wanted = newest.keys() if learners is None else newest.keys() & set(learners)
    names = sorted((newest[learner] for learner in wanted), key=_urgency, reverse=True)
    details = await asyncio.gather(*(_read(exchange, name) for name in names[:MOST_READ]))
    details += [_Details(exchange.run_id)] * len(names[MOST_READ:])
    return {
        name.learner: Departure(
            name.learner, name.reason, name.round, name.token, one_line(found.detail), found.at
        )
        for name, found in zip(names, details, strict=True)
        if found.run == exchange.run_id  # version 0.8.0 leaves them behind when it deletes a run
    }


async def take_place(exchange: Exchange, learner: str, token: str) -> None:
    """Delete the departure of the node that this process continues.

    That is the node of the same name. A default name changes at each start, so it stands in for one
    other default name of its host, and preferably for one that has failed.
    """
    earlier = [name for name in await _list(exchange) if name.token != token]
    host = node_ids.host_of(learner)
    neighbours = [name for name in earlier if host and node_ids.host_of(name.learner) == host]
    replaced = learner
    if neighbours and all(name.learner != learner for name in neighbours):
        replaced = max(neighbours, key=_urgency).learner
    await exchange.delete(
        layout.departure_key(name) for name in earlier if name.learner == replaced
    )


def _urgency(name: DepartureKey) -> tuple[bool, DepartureKey]:
    return name.reason == "failed", name


async def _list(exchange: Exchange) -> list[DepartureKey]:
    """Return the run's departures, the oldest first."""
    keys = await exchange.keys(layout.DEPARTURES)
    return sorted(filter(None, map(layout.parse_departure_key, keys)))


async def _read(exchange: Exchange, name: DepartureKey) -> _Details:
    """Return a record's content. If it cannot be read, its key still gives the reason."""
    with suppress(ProtocolError, Unreadable), optional_reads():
        data = await get_at_most(exchange.mailbox, layout.departure_key(name), SMALL_LIMIT)
        return annotated(_Details)(parse(data or b"", "departure", SMALL_LIMIT), "departure")
    return _Details(exchange.run_id)
