"""Deals a Lightning trainer's data. The trainer iterates its loaders itself."""

import itertools
import math
import operator
from collections.abc import Iterator
from typing import Any

from gradientmail.data.feed import Feed, FeedOptions
from gradientmail.data.parts import length_of
from gradientmail.data.samplers import has_state, indexed_loader
from gradientmail.data.streams import StreamFeed
from gradientmail.events.reporting import logger
from gradientmail.integrations import lightning_internals as internals
from gradientmail.session.reading import open_feed
from gradientmail.session.session import Session, member_of

UNWRAPPED = (
    "Give the trainer callback.stream(loader), so that the nodes share the stream and go on in it "
    "after a restart. If you see to that yourself, give the callback deal=False"
)


class Stream:
    """A loader of which a node reads only its part, once it has joined."""

    def __init__(self, loader: Any) -> None:
        self.loader = loader
        self.batch_size = getattr(loader, "batch_size", None)
        self.feed: StreamFeed | None = None

    def __iter__(self) -> Iterator[Any]:
        if self.feed is None:
            return iter(self.loader)
        if length := operator.length_hint(self):  # the trainer expects so many in each epoch
            return itertools.islice(self.feed.uncounted_batches(), length)
        return self.feed.uncounted_epoch()

    def __len__(self) -> int:
        return len(self.loader)

    def __reduce__(self) -> tuple[Any, ...]:
        """A spawned worker gets the loader too, if its data set refers to the trainer."""
        return Stream, (self.loader,)


def _is_bare(loader: object) -> bool:
    """Whether this is a stream that the user has not wrapped."""
    return not isinstance(loader, Stream) and indexed_loader(loader) is None


class Loaders:
    """The feeds of one training."""

    def __init__(self, trainer: Any, session: Session, deal: bool | str) -> None:
        self._trainer = trainer
        self._member = member_of(session)
        self._deal = deal
        self._loaders: list[Any] = []
        self.feeds: list[Feed] = []
        self._has_begun = False
        self.begin_epoch()
        if deal and trainer.is_global_zero and any(map(_is_bare, self._loaders)):
            logger.warning("this node reads its stream from the first example on. %s", UNWRAPPED)

    def begin_epoch(self) -> None:
        """Deal the next pass of each loader. The trainer may have made new ones."""
        loaders = internals.train_loaders(self._trainer)
        if list(map(id, loaders)) != list(map(id, self._loaders)):
            self.close()
            self._loaders = list(loaders)
            restarts = self._must_restart()
            if restarts:
                internals.stop_workers(self._trainer)
            self.feeds = [self._open(loader, number) for number, loader in enumerate(loaders)]
            if restarts:
                self._deal_next_pass()
                internals.restart_loaders(self._trainer)
        self._deal_next_pass()

    def _must_restart(self) -> bool:
        """The trainer has fetched its first batches already, so the loaders begin again.

        A bare stream could lose those batches, and a resumed loader with a state its place.
        """
        is_restored = self._trainer.global_step and any(map(has_state, self._loaders))
        return not (self._has_begun or is_restored or any(map(_is_bare, self._loaders)))

    def _deal_next_pass(self) -> None:
        for feed in self.feeds:
            feed.deal_next_pass()

    def _open(self, loader: Any, number: int) -> Feed:
        deal = self._deal
        if _is_bare(loader):
            deal = False
        elif number and isinstance(deal, str):
            deal = f"{deal} {number}"
        batches = self._trainer.num_training_batches
        limit = batches if batches < (length_of(loader) or math.inf) else None
        # Lightning gives a stream no epoch.
        options = FeedOptions(deal=deal, reshuffle=False, limit=limit)
        inner = loader.loader if isinstance(loader, Stream) else loader
        feed = open_feed(self._member, inner, options, accumulation=1)
        if isinstance(loader, Stream) and isinstance(feed, StreamFeed):
            loader.feed = feed
        if _is_bare(loader):
            feed.advice = UNWRAPPED
        return feed

    def count_batch(self) -> None:
        """Note that the node's next step trains on one more batch of each loader."""
        self._has_begun = True
        for feed in self.feeds:
            feed.count_batch()

    def close(self) -> None:
        """Leave the loaders as they were."""
        for loader, feed in zip(self._loaders, self.feeds, strict=True):
            feed.close()
            if isinstance(loader, Stream):
                loader.feed = None
