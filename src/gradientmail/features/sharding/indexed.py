"""Loader shards for map-style data, which can be read in any order: lists and ``DataLoader``."""

import itertools
from abc import abstractmethod
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any
from weakref import proxy

from gradientmail.features.sharding import samplers
from gradientmail.features.sharding.assignments import Assignment, Bookmark, numbered
from gradientmail.features.sharding.catalog import DataDescription
from gradientmail.features.sharding.custom_sampler import CustomSamplerOrder
from gradientmail.features.sharding.grant_queue import GrantSource, PositionRange
from gradientmail.features.sharding.loader_shard import LoaderShard, ShardOptions, WholeLoader
from gradientmail.features.sharding.order import random_epoch, shuffled
from gradientmail.features.sharding.pairs import BY_NUMBER, Pairing, have_one_order
from gradientmail.features.sharding.parts import length_of
from gradientmail.features.sharding.plain_order import PlainOrder
from gradientmail.features.sharding.probe import probe, spread, stable_sketches
from gradientmail.features.sharding.reader import Reader
from gradientmail.features.sharding.recognizer import CursorQuery
from gradientmail.features.sharding.sampler_proxy import proxy_for
from gradientmail.features.sharding.upgrade import cursors as upgrade
from gradientmail.features.sharding.upgrade import examples as hashed


class RedrawnBatches(Sequence[Any]):
    """A sequence of batches that its owner shuffles or draws anew for each pass.

    Nodes share its batches by their numbers, so all must draw alike.
    """

    @abstractmethod
    def begin_pass(self, number: int, seed_pass: Callable[[int], None]) -> None:
        """Draw the batches of this pass, with the seeds that ``seed_pass`` sets."""


class ListShard(LoaderShard):
    """Yields this node's share of a sequence of batches, such as a list.

    The batches are shuffled, unless the script reads them in lockstep with a loader that must be
    read in order.
    """

    def __init__(self, loader: Any, reader: Reader, options: ShardOptions) -> None:
        super().__init__(loader, reader, options)
        self._length = 0
        self.is_dealt = bool(options.deal)
        if not self.is_dealt:
            self.advice = WholeLoader.advice
        self._begin_pass: Callable[[int], None] = lambda _: None
        if self.is_dealt and isinstance(loader, RedrawnBatches):
            seed_pass = reader.pass_seeder(options.name)
            self._begin_pass = partial(loader.begin_pass, seed_pass=seed_pass)
            self._begin_pass(0)  # for the comparison, since its first shuffle need not be seeded

    def uncounted_epoch(self) -> Iterator[Any]:
        """Yield ``len(loader)`` of this node's batches."""
        if not len(self.loader):
            return
        if self._bookmark is None or len(self.loader) != self._length:
            self._close_bookmark()
            self._length = len(self.loader)
            self._bookmark = self._open()
        for number in itertools.islice(self._bookmark.upcoming(), self._length):
            self._begin_pass(number // self._length)
            if len(self.loader) != self._length:
                yield from self.uncounted_epoch()
                return
            yield self.loader[number % self._length]
            if self._has_drifted():
                return

    def _pass_positions(self) -> int:
        return self._length

    def _open(self) -> Bookmark:
        reader = self._reader
        length = self._length
        pairing = Pairing(
            BY_NUMBER, length, is_dealt=self.is_dealt, is_shuffled=True, name=self._options.name
        )
        joined = reader.join(pairing)
        if joined is not None:
            return joined
        if not self.is_dealt:
            return self._open_undealt(pairing)
        cursor = reader.find_cursor(self._query)
        source = GrantSource(
            cursor.name,
            length,
            per_batch=1,
            job_positions=self._options.epochs * length,
            given_name=self._options.name,
            epoch=self._options.epoch,
            pass_positions=length,
        )
        cut = partial(_shuffled_numbers, length, is_redrawn=isinstance(self.loader, RedrawnBatches))
        return reader.open(cursor, source, cut, pairing)

    def _open_undealt(self, pairing: Pairing) -> Bookmark:
        """Shuffle the whole list, except while a sequential loader may be read in lockstep with it.

        Only the first steps show whether a loader that has not started yet is the list's pair.
        """
        reader = self._reader
        length = self._length
        first = random_epoch(length, Random(reader.seed + reader.samples_seen))
        may_get_pair = any(have_one_order(pairing, later) for later in self._options.waiting)

        def numbers() -> Iterator[int]:
            in_order = 0
            while may_get_pair and bookmark.assignments.may_need_order:
                yield in_order
                in_order += 1
            for position in itertools.count(first):
                number = shuffled(position, length)
                if position >= first + length or number >= in_order % length:  # else it was read
                    yield number

        bookmark = reader.open_undealt(numbers(), replace(pairing, is_shuffled=not may_get_pair))
        return bookmark

    def _query(self) -> CursorQuery:
        numbers = range(self._length)
        name = self._options.name
        sketches = None if name else probe(self.loader, spread(numbers), stable_sketches)
        data = DataDescription("batches", self._length, sketches or (), name)
        read = partial(probe, self.loader, hashed.spread(numbers))
        contents = partial(read, upgrade.digest_of_examples)
        former = partial(upgrade.name_of_indexed, name, contents, "batches", self._length)
        return CursorQuery(data, former, partial(read, hashed.hashes_of))


def _shuffled_numbers(
    length: int, pieces: Iterator[PositionRange], *, is_redrawn: bool
) -> Iterator[Assignment]:
    """Number the batches by the node's own passes, or by the run's if each pass is redrawn."""
    for count, (position, spans) in enumerate(numbered(pieces, size=1)):
        done = position if is_redrawn else count
        pass_start = done - done % length  # a sampler beside the list goes on to its next pass
        yield Assignment(pass_start + shuffled(position, length), spans)


class SamplerShard(LoaderShard):
    """Yields this node's share of a map-style ``DataLoader``, by replacing its sampler.

    A pass over the loader keeps its length, but consists of the batches assigned to this node.
    """

    def __init__(self, loader: Any, reader: Reader, options: ShardOptions) -> None:
        super().__init__(loader, reader, options)
        self._inner: Any = samplers.indexed_loader(loader)
        self._order: PlainOrder | CustomSamplerOrder | None = None
        self._proxy = proxy_for(self._inner)
        self._undo.callback(self._proxy.withdraw)

    def uncounted_epoch(self) -> Iterator[Any]:
        """Yield ``len(loader)`` of this node's batches."""
        self.deal_next_pass()
        for batch in self.loader:
            self._proxy.withdraw()
            yield batch
            if self._has_drifted():
                self._order = None
                return

    def deal_next_pass(self) -> None:
        """Let the loader's next pass read the node's batches."""
        self._proxy.install(self._keys)

    def count_batch(self) -> None:
        """Note that the next step trains on the next batch of the pass."""
        self._proxy.withdraw()
        super().count_batch()

    def _pass_positions(self) -> int:
        return self._order.length if isinstance(self._order, PlainOrder) else 0

    def _keys(self) -> Iterator[Any]:
        """Return the index lists for one pass.

        The order is chosen this late because a wrapper may first synchronize its ranks' generators.
        """
        if length_of(self._inner) == 0:
            return iter(())
        if self._order is None or self._order.is_outdated():
            self._close_bookmark()
            # A loader holds its persistent workers, and they hold the order.
            self._order = _order_of(proxy(self._inner), self._reader, self._options)
            self._bookmark = self._order.bookmark
        return self._order.keys()


def _order_of(
    loader: Any, reader: Reader, options: ShardOptions
) -> PlainOrder | CustomSamplerOrder:
    batching = samplers.batching_of(samplers.index_sampler(loader), reader.ranks)
    imitation = None
    if batching is not None:
        sampling = samplers.sampling_of(batching.sampler, reader.ranks)
        if sampling is not None:
            return PlainOrder(loader, reader, options, batching, sampling)
        imitation = upgrade.imitated_sampling(batching.sampler)
    order = CustomSamplerOrder(loader, reader, options)
    if order.has_joined:
        return order
    cursor = order.find_cursor(imitation)
    if cursor.is_inherited and batching is not None and imitation is not None:
        return PlainOrder(loader, reader, options, batching, imitation, cursor)
    order.open(cursor)
    return order
