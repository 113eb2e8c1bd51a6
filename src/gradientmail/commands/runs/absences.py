"""The nodes that have left a run and are not back, and how the commands show them."""

from collections import Counter
from collections.abc import Iterable, Mapping

from gradientmail.events.base import shown_seconds
from gradientmail.exchange.departures import Departure, read_departures
from gradientmail.exchange.exchange import Exchange
from gradientmail.exchange.records import Beat


async def read_absences(exchange: Exchange, beats: Mapping[str, Beat]) -> dict[str, Departure]:
    """Return the departure of each node, unless another process of that name holds a lease."""
    departures = await read_departures(exchange)
    return {
        name: departure
        for name, departure in departures.items()
        if name not in beats or beats[name].token == departure.token
    }


def failure_in_words(departure: Departure, now: float) -> str:
    """Say who has failed, when, and of what."""
    when = "" if departure.at is None else f" {shown_seconds(max(now - departure.at, 0.0))} ago"
    error = f": {departure.detail.removesuffix('.')}" if departure.detail else ""
    return f"Node {departure.learner} failed{when}{error}"


def reasons_counted(departures: Iterable[Departure]) -> dict[str, int]:
    """Return how many nodes have left for each reason."""
    return dict(sorted(Counter(departure.reason for departure in departures).items()))
