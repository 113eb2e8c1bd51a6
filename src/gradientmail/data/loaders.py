"""Chooses the feed for a loader, and reads it until the run ends."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from gradientmail.data import samplers
from gradientmail.data.feed import Feed
from gradientmail.data.indexed import ListFeed, SamplerFeed
from gradientmail.data.positions import Reader
from gradientmail.data.streams import StreamFeed

_EMPTY = "has no batches: check its data, and its batch size if it drops a short last batch"
_USED_UP = (
    "is used up before the run's end. Pass what can start again, such as a DataLoader, a list, or "
    "an object whose __iter__ is a generator"
)


def checked_deal(deal: object) -> bool | str:
    """The user's argument ``deal``."""
    if isinstance(deal, bool) or (isinstance(deal, str) and deal):
        return deal
    raise ValueError(f"deal must be True, False or a name for the data, not {deal!r}")


def feed_for(loader: Any, reader: Reader, deal: bool | str, done: int = 0) -> Feed:
    """If no node has read this data yet, the run begins after its first ``done`` batches."""
    name = deal if isinstance(deal, str) else ""
    if not deal:
        return Feed(loader, reader)
    if isinstance(loader, Sequence):
        return ListFeed(loader, reader, name) if len(loader) else Feed(loader, reader)
    if not samplers.has_sampler(inner := samplers.unwrapped(loader)):
        return StreamFeed(loader, reader, name, done)
    if parts := samplers.dealable(inner, reader.ranks):
        return SamplerFeed(loader, reader, name, parts, done)
    return Feed(loader, reader)


def until_stopping(feed: Feed, is_stopping: Callable[[], bool]) -> Iterator[Any]:
    """The batches of ``feed``, epoch after epoch. Raises ``ValueError`` if one has none."""
    why = _USED_UP if isinstance(feed.loader, Iterator) else _EMPTY
    while not is_stopping():
        is_empty = True
        for batch in feed.epoch():
            yield batch
            is_empty, why = False, _USED_UP
            if is_stopping():
                return
        if is_empty and isinstance(feed, StreamFeed) and feed.has_passed_over:
            return  # other nodes may still train on the stream's last batches
        if is_empty and not is_stopping():
            raise ValueError(f"the loader, a {type(feed.loader).__name__}, {why}")
