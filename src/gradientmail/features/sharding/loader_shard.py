"""``LoaderShard``, the base class of sharded loaders, and ``WholeLoader``, which does not shard."""

import itertools
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Any

from gradientmail.features.sharding import samplers
from gradientmail.features.sharding.assignments import Bookmark
from gradientmail.features.sharding.generators import generators_of
from gradientmail.features.sharding.order import EPOCH_CYCLE
from gradientmail.features.sharding.pairs import BY_NUMBER, Pairing
from gradientmail.features.sharding.parts import length_of, parts_of
from gradientmail.features.sharding.reader import Reader
from gradientmail.features.sharding.set_epoch import set_stream_epoch


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardOptions:
    """How to shard a loader. ``deal`` and ``reshuffle`` are as in ``Session.batches``."""

    deal: bool | str = True
    reshuffle: bool | None = None
    """Whether to call a stream's ``set_epoch``. None calls it only where that is safe."""
    done: int = 0
    """If no node has read this data yet, the run starts after this many batches."""
    limit: int | None = None
    """The maximum number of batches in a pass."""
    epochs: int = 0
    """The job's passes over this loader, if it consists of whole ones that all lie ahead."""
    epoch: int | None = None
    """The epoch that the loader was made for, if other epochs may have other data."""
    waiting: tuple[Pairing, ...] = ()
    """The sequential loaders with ``deal=False`` that have not started yet."""

    @property
    def name(self) -> str:
        """The user's name for the data; empty if there is none."""
        return self.deal if isinstance(self.deal, str) else ""


class LoaderShard:
    """Wraps a loader so that it yields only the batches assigned to this node."""

    is_dealt = True
    advice = (
        "Nodes share a data set only if it has the same examples at the same indices, and the same "
        "kind of sampler. Prepare it with one seed on all nodes"
    )
    """The advice in the warning that another node reads the same examples."""

    def __init__(self, loader: Any, reader: Reader, options: ShardOptions) -> None:
        self.loader = loader
        self._reader = reader
        self._options = options
        self._bookmark: Bookmark | None = None
        self._undo = ExitStack()

    @property
    def name(self) -> str:
        """The name of the data's cursor; empty while there is none."""
        return "" if self._bookmark is None else self._bookmark.assignments.cursor.name

    @property
    def is_named(self) -> bool:
        """Whether the script has given the data a name."""
        return bool(self._options.name)

    def epoch(self) -> Iterator[Any]:
        """Yield the batches of one pass, and count each as trained on by the node's next step."""
        for batch in self.uncounted_epoch():
            self.count_batch()
            yield batch

    def uncounted_epoch(self) -> Iterator[Any]:
        """Like ``epoch``, but the caller calls ``count_batch`` for each batch that it trains on.

        If the data is sharded by index, the next pass begins with the batches that it has not.
        """
        raise NotImplementedError

    def epoch_of_batch(self, ahead: int) -> int | None:
        """Return the epoch of the batch that comes this many after the next uncounted one.

        That needs ``ShardOptions.epoch``, and data whose passes have a known length.
        """
        bookmark = self._bookmark
        if bookmark is None or not self._pass_positions():
            return None
        spans = bookmark.assignments.at(bookmark.used + ahead).spans
        return (spans[-1][1] - 1) // self._pass_positions() % EPOCH_CYCLE if spans else None

    def _pass_positions(self) -> int:
        """The positions in one pass over the data; 0 if that is unknown."""
        return 0

    def deal_next_pass(self) -> None:
        """Prepare one pass for a trainer that iterates over the loader instead of ``epoch``."""

    def count_batch(self) -> None:
        """Record that the next step trains on the next batch. ``epoch`` calls this itself."""
        if self._bookmark is not None:
            self._bookmark.advance()

    def close(self) -> None:
        """Return the unread positions, restore the loader, and drop the references to it.

        Otherwise the garbage collector would shut down the loader's persistent workers. That blocks
        the collecting thread for seconds, and it may be the session's background thread.
        """
        self._close_bookmark()
        self._undo.close()

    def _has_drifted(self) -> bool:
        """Whether this loader has lost its pair and needs its own cursor. Call before each draw."""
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


class WholeLoader(LoaderShard):
    """A ``LoaderShard`` that yields all of a loader's batches, shuffled with this node's seed.

    It is used with ``deal=False``, and for a map-style loader that restores its own position.
    """

    is_dealt = False
    advice = (
        "This loader is not sharded across nodes, because it has deal=False or keeps its own "
        "state. Give each node a different seed or shard"
    )

    def __init__(self, loader: Any, reader: Reader, options: ShardOptions) -> None:
        super().__init__(loader, reader, options)
        self._inner = samplers.indexed_loader(loader)
        self._passes = 0
        self._sampler: Any = None
        """None for a stream, and if reseeding would move examples between the nodes' shards."""
        if self._inner is not None:
            sampler = samplers.index_sampler(self._inner)
            parts = parts_of(sampler, without=self._inner.dataset)
            if not any(_divides_among_nodes(part, reader.ranks) for part in parts):
                self._sampler = sampler
                self._shift_seeds([self._inner.generator, *parts])
        pairing = undealt_pairing(loader, options)
        self._bookmark = reader.join(pairing) or reader.open_undealt(itertools.count(), pairing)

    def _shift_seeds(self, parts: list[Any]) -> None:
        """Shift the sampler's seeds by the node's seed and the run's progress.

        A resumed node has its old seed again, so the progress keeps it from repeating its first
        epochs. If the loader's position is restored too, a per-epoch seed must stay the same.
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

    def uncounted_epoch(self) -> Iterator[Any]:
        """Yield all batches. The first pass keeps whatever epoch the script has set."""
        if self._passes and self._inner is None:
            set_stream_epoch(self.loader, self._passes, self._options.reshuffle)
        elif self._passes and self._inner is not None:
            samplers.set_epoch(self._sampler, self._inner.dataset, self._passes)
        self._passes += 1
        for batch in self.loader:
            yield batch
            self._has_drifted()

    def count_batch(self) -> None:
        """Count the batch, so that paired loaders stay in sync with this one."""
        if self._bookmark is not None:
            next(self._bookmark.upcoming())
        super().count_batch()


def undealt_pairing(loader: Any, options: ShardOptions) -> Pairing:
    """Return the ``Pairing`` of a loader that a ``WholeLoader`` reads."""
    inner = samplers.indexed_loader(loader)
    is_in_order = inner is None or samplers.is_sequential(inner)
    return Pairing(
        BY_NUMBER if is_in_order else None,
        options.limit or length_of(loader),
        is_dealt=bool(options.deal),
        restores_itself=bool(options.deal),  # the only reason not to shard despite ``deal``
        is_forward_only=True,
    )


def _divides_among_nodes(sampler: Any, ranks: int) -> bool:
    if isinstance(sampler, sys.modules["torch.utils.data"].DistributedSampler):
        return sampler.num_replicas > ranks
    is_shard = samplers.class_of(sampler) == "accelerate.BatchSamplerShard"
    return is_shard and sampler.num_processes > ranks
