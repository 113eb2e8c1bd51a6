"""The interface of a loader as one node reads it, and the loaders that are not dealt."""

import itertools
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Any

from gradientmail.data import samplers
from gradientmail.data.assignments import Bookmark
from gradientmail.data.generators import generators_of
from gradientmail.data.pairs import BY_NUMBER, Pairing
from gradientmail.data.parts import length_of, parts_of
from gradientmail.data.reader import Reader
from gradientmail.data.reshuffling import set_stream_epoch


@dataclass(frozen=True, slots=True, kw_only=True)
class FeedOptions:
    """How a script or a trainer wants a loader to be read."""

    deal: bool | str = True
    reshuffle: bool | None = None
    """Whether a stream gets ``set_epoch``. None does that where it is safe."""
    done: int = 0
    """If no node has read this data yet, the run begins after so many batches."""
    limit: int | None = None
    """A pass ends after so many batches."""
    waiting: tuple[Pairing, ...] = ()
    """The loaders with ``deal=False`` that are about to begin, and can only be read forwards."""

    @property
    def name(self) -> str:
        """The user's name for the data; empty if there is none."""
        return self.deal if isinstance(self.deal, str) else ""


class Feed:
    """A loader as one node reads it."""

    is_dealt = True
    advice = (
        "Nodes share a data set only if it has the same examples at the same indices, and the same "
        "kind of sampler. Prepare it with one seed on all nodes"
    )
    """What to do if another node reads the same examples."""

    def __init__(self, loader: Any, reader: Reader, options: FeedOptions) -> None:
        self.loader = loader
        self._reader = reader
        self._options = options
        self._bookmark: Bookmark | None = None
        self._undo = ExitStack()

    @property
    def name(self) -> str:
        """The name of the data's cursor; empty while there is none."""
        return "" if self._bookmark is None else self._bookmark.assignments.cursor.name

    def epoch(self) -> Iterator[Any]:
        """One pass over the loader. The node's next step trains on each batch."""
        raise NotImplementedError

    def deal_next_pass(self) -> None:
        """Prepare a pass for a trainer that iterates the loader itself, in place of ``epoch``."""

    def count_batch(self) -> None:
        """Note that the next step trains on the next batch. ``epoch`` does that by itself."""
        if self._bookmark is not None:
            self._bookmark.advance()

    def close(self) -> None:
        """Give the unread positions back, leave the loader as it was, and let go of it.

        Otherwise the garbage collector would end a loader's persistent workers. That blocks its
        thread for seconds, which may be the session's.
        """
        self._close_bookmark()
        self._undo.close()

    def _has_drifted(self) -> bool:
        """Call it before a draw. A loader that is no longer a pair needs a cursor of its own."""
        bookmark = self._bookmark
        if bookmark is None:
            return False
        bookmark.assignments.sort_out()
        if bookmark.is_open:
            return False
        self._reader.part_from(bookmark.assignments, bookmark.number)
        self._options = replace(self._options, done=bookmark.used)
        self._bookmark = None
        return True

    def _close_bookmark(self) -> None:
        if self._bookmark is not None:
            self._bookmark.close()
            self._bookmark = None


class UndealtFeed(Feed):
    """Reads all of a loader as one machine would, but with the node's seed."""

    is_dealt = False
    advice = (
        "This loader is not sharded across nodes, because it has deal=False or keeps its own "
        "state. Give each node a different seed or shard"
    )

    def __init__(self, loader: Any, reader: Reader, options: FeedOptions) -> None:
        super().__init__(loader, reader, options)
        self._inner = samplers.indexed_loader(loader)
        self._passes = 0
        self._sampler: Any = None
        """None for a stream, and where another seed would move examples between nodes' shards."""
        if self._inner is not None:
            sampler = samplers.index_sampler(self._inner)
            parts = parts_of(sampler, without=self._inner.dataset)
            if not any(_divides_among_nodes(part, reader.ranks) for part in parts):
                self._sampler = sampler
                self._shift_seeds([self._inner.generator, *parts])
        pairing = undealt_pairing(loader, options)
        self._bookmark = reader.join(pairing) or reader.open_undealt(itertools.count(), pairing)

    def _shift_seeds(self, parts: list[Any]) -> None:
        """A node that resumes has its old seed again, but must not repeat its first epochs.

        Only where its position is restored too does a seed by epochs have to stay the same.
        """
        reader = self._reader
        shift = reader.seed + reader.samples_seen
        for generator in generators_of(parts):
            generator.shift(shift)
        if reader.is_trainer or samplers.has_state(self.loader):
            shift = reader.seed
        for part in parts:
            if attribute := samplers.seed_attribute(part):
                seed = getattr(part, attribute)
                self._undo.callback(setattr, part, attribute, seed)
                setattr(part, attribute, (seed + shift) % 2**31)

    def epoch(self) -> Iterator[Any]:
        """All batches of the loader. The first pass has the epoch that the script has left."""
        if self._passes and self._inner is None:
            set_stream_epoch(self.loader, self._passes, self._options.reshuffle)
        elif self._passes and self._inner is not None:
            samplers.set_epoch(self._sampler, self._inner.dataset, self._passes)
        self._passes += 1
        for batch in self.loader:
            self.count_batch()
            yield batch
            self._has_drifted()

    def count_batch(self) -> None:
        """Count the batch, for the loaders beside this one."""
        if self._bookmark is not None:
            next(self._bookmark.upcoming())
        super().count_batch()


def undealt_pairing(loader: Any, options: FeedOptions) -> Pairing:
    """The pairing of a loader that an ``UndealtFeed`` reads."""
    inner = samplers.indexed_loader(loader)
    is_in_order = inner is None or samplers.is_sequential(inner)
    return Pairing(
        BY_NUMBER if is_in_order else None,
        options.limit or length_of(loader),
        is_dealt=bool(options.deal),
        restores_itself=bool(options.deal),  # nothing else keeps a loader from being dealt
        is_forward_only=True,
    )


def _divides_among_nodes(sampler: Any, ranks: int) -> bool:
    if isinstance(sampler, sys.modules["torch.utils.data"].DistributedSampler):
        return sampler.num_replicas > ranks
    is_shard = samplers.class_of(sampler) == "accelerate.BatchSamplerShard"
    return is_shard and sampler.num_processes > ranks
