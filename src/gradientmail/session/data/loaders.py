"""Chooses the feed for a loader, and reads it until the run ends."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from gradientmail.session.data import samplers
from gradientmail.session.data.indexed import ListFeed, SamplerFeed
from gradientmail.session.data.loader_shard import Feed, FeedOptions, UndealtFeed
from gradientmail.session.data.reader import Reader
from gradientmail.session.data.streams import StreamFeed

_EMPTY = "has no batches: check its data, and its batch size if it drops a short last batch"
_USED_UP = (
    "is used up before the run ends. Pass an iterable that can be restarted, such as a "
    "DataLoader, a list, or an object whose __iter__ is a generator"
)


def checked_deal(deal: object) -> bool | str:
    """Return the user's argument ``deal``, or raise ``ValueError``."""
    if isinstance(deal, bool) or (isinstance(deal, str) and deal):
        return deal
    raise ValueError(f"deal must be True, False or a name for the data, not {deal!r}")


def feed_for(loader: Any, reader: Reader, options: FeedOptions) -> Feed:
    """Return the ``Feed`` that suits this kind of loader."""
    if isinstance(loader, Sequence):
        return ListFeed(loader, reader, options)
    if not options.deal:
        return UndealtFeed(loader, reader, options)
    inner = samplers.indexed_loader(loader)
    if inner is None:
        return StreamFeed(loader, reader, options)
    if samplers.has_state(inner):  # its checkpoint says where it goes on
        return UndealtFeed(loader, reader, options)
    return SamplerFeed(loader, reader, options)


def until_stopping(feed: Feed, is_stopping: Callable[[], bool]) -> Iterator[Any]:
    """Yield the batches of ``feed``, epoch after epoch. Raises ``ValueError`` on an empty epoch."""
    reason = _USED_UP if isinstance(feed.loader, Iterator) else _EMPTY
    while not is_stopping():
        is_empty = True
        for batch in feed.epoch():
            yield batch
            is_empty = False
            reason = _USED_UP
            if is_stopping():
                return
        if isinstance(feed, StreamFeed) and feed.has_ended:
            return
        if is_empty and not is_stopping():
            raise ValueError(f"the loader, a {type(feed.loader).__name__}, {reason}")
