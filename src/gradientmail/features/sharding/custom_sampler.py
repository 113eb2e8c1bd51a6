"""Shards a loader that has an arbitrary sampler, by running that sampler.

Every node draws all of the sampler's index lists, one for each batch, with the same global seeds
and epochs. It keeps only those assigned to it. Skipping a list loads no data.
"""

import copy
import itertools
import math
import numbers
import sys
import zlib
from collections import deque
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any

from gradientmail.features.sharding import samplers
from gradientmail.features.sharding.assignments import Assignment, Bookmark, numbered_as
from gradientmail.features.sharding.catalog import DataDescription
from gradientmail.features.sharding.contents import digest
from gradientmail.features.sharding.generators import RandomScope, generators_of, global_generators
from gradientmail.features.sharding.grant_queue import GrantSource, PositionRange
from gradientmail.features.sharding.loader_shard import ShardOptions
from gradientmail.features.sharding.pairs import BY_NUMBER, Pairing
from gradientmail.features.sharding.parts import length_of, parts_of
from gradientmail.features.sharding.passes import END, Passes
from gradientmail.features.sharding.probe import PROBES, probe_loader, spread, stable_sketches
from gradientmail.features.sharding.reader import Reader
from gradientmail.features.sharding.recognizer import CursorQuery, FoundCursor
from gradientmail.features.sharding.samplers import Sampling
from gradientmail.features.sharding.upgrade import cursors as upgrade
from gradientmail.features.sharding.upgrade import examples as hashed

FIRST_LISTS = 4
"""Nodes compare this many index lists to check that their samplers agree."""
MOST_REPEATS = 1024
FEWEST_COMPARED = 32
MOST_COMPARED = 256
"""Nodes with different batch sizes compare the indices in their first lists, within these bounds.
Fewer may agree by chance, where a sampler sorts groups of batches."""
REPLAYED_LISTS = 20_000
"""A node that is more than this many lists behind skips whole passes.

Up to this limit it draws them all, which also brings a sampler's own generator to the same state as
on the other nodes.
"""
KEPT_INDICES = 2**20
"""Recent lists are cached, up to about this many indices, in case other nodes return positions."""


class CustomSamplerOrder:
    """Yields this node's batches of indices from an arbitrary sampler, by running that sampler.

    Every batch counts as the same number of positions in the shared data order (the first batch's
    size, summed over all ranks), so nodes with different batch sizes move through an epoch
    together. If a sampler repeats each batch, so that a trainer can reuse its generations, all
    repeats go to one node.
    """

    bookmark: Bookmark

    def __init__(self, loader: Any, reader: Reader, options: ShardOptions) -> None:
        """Pair with another loader if possible; otherwise call ``find_cursor``, then ``open``."""
        self._loader = loader
        self._reader = reader
        self._options = options
        self._sampler = samplers.index_sampler(loader)
        self._pairing = Pairing(BY_NUMBER, self._batches())
        joined = reader.join(self._pairing)
        self.has_joined = joined is not None
        self._seed_pass = reader.pass_seeder((options.name, reader.number))
        parts = parts_of(self._sampler, without=loader.dataset)
        self._shares_generator = any(part is loader.generator for part in parts)
        self._generators = generators_of(parts)
        self._scope = RandomScope(global_generators() + self._generators)
        self._passes = Passes(self._begin_pass)
        if joined is not None:
            self.bookmark = joined
            self._passes.follow(joined.assignments)
        self._kept = deque[Any]()
        self._kept_indices = 0
        self._first_lists, repeats = self._look_ahead()
        size = len(self._indices_in(self._first_lists[0])) if self._first_lists else 1
        shape = (max(size, 1) * reader.ranks, repeats)
        self._size, self._repeats = reader.ask_first_rank(lambda _: shape)

    def find_cursor(self, imitation: Sampling | None) -> FoundCursor:
        """Return the data's cursor. Given an ``imitation``, it may be an inherited one."""
        return self._reader.find_cursor(lambda: self._query(imitation))

    def open(self, cursor: FoundCursor) -> None:
        """Start claiming index lists from ``cursor``."""
        per_step = max(self._reader.accumulation // self._repeats, 1) * self._size
        start = self._options.done // self._repeats * self._size
        source = GrantSource(
            cursor.name,
            length=None,
            per_batch=per_step,
            start=start,
            job_positions=self._options.epochs * self._groups() * self._size,
            given_name=self._options.name,
        )
        self.bookmark = self._reader.open(cursor, source, partial(self._cut, cursor), self._pairing)
        self._passes.follow(self.bookmark.assignments)
        self._passes.tell(self.bookmark.assignments)

    def is_outdated(self) -> bool:
        """Always False, because the sampler itself adapts to changes of its data."""
        return False

    def keys(self) -> Iterator[Any]:
        """Yield one pass's index lists: ``len(loader)`` of them, or until the sampler ends."""
        batches = self._batches()
        examples = length_of(self._loader.dataset)
        for count, number in enumerate(itertools.islice(self.bookmark.upcoming(), batches)):
            # Running workers do not know the examples that the data set has gained.
            may_end = batches is None or length_of(self._loader.dataset) != examples
            with self._scope.entered():
                key = self._list(number, stops_at_end=may_end and count > 0)
            if key is END:
                return
            yield key

    def _batches(self) -> int | None:
        return self._options.limit or length_of(self._sampler)

    def _groups(self) -> int:
        """The batches in a pass, without their repeats; 0 if that is unknown."""
        return math.ceil((self._batches() or 0) / self._repeats)

    def _begin_pass(self, number: int) -> Iterable[Any]:
        self._seed_pass(number)
        samplers.set_epoch(self._sampler, self._loader.dataset, number)
        if number and self._shares_generator and not self._loader.persistent_workers:
            torch = sys.modules["torch"]  # before each pass, the loader draws its workers' seed
            torch.empty((), dtype=torch.int64).random_(generator=self._loader.generator)
        lists = map(self._detached, self._sampler)
        return itertools.islice(lists, self._options.limit)

    def _detached(self, key: Any) -> Any:
        """Copy ``key``, because a sampler may reuse the same list object."""
        return list(key) if isinstance(key, Iterator) else copy.copy(key)

    def _look_ahead(self) -> tuple[list[Any], int]:
        """Peek at the first lists; return them and how often the first one is repeated."""
        lists = list[Any]()
        repeats = 0
        with self._scope.entered():
            while len(lists) < self._lists_to_compare(lists) * max(repeats, 1):
                key = self._passes.peek()
                if key is END:
                    break
                may_repeat = repeats == len(lists) < MOST_REPEATS
                if may_repeat and (not lists or digest(key) == digest(lists[0])):
                    repeats += 1
                lists.append(key)
        return lists, max(repeats, 1)

    def _lists_to_compare(self, lists: list[Any]) -> int:
        """The distinct lists that the look-ahead needs, once it has these."""
        size = len(self._indices_in(lists[0])) if lists else 1
        return max(FIRST_LISTS, math.ceil(FEWEST_COMPARED / max(size, 1)))

    def _list(self, number: int, *, stops_at_end: bool) -> Any:
        passes = self._passes
        while passes.position <= number:
            if passes.can_leap(number, REPLAYED_LISTS):
                passes.leap_towards(number)
                # otherwise the sampler would repeat its first passes
                for generator in self._generators:
                    generator.shift(passes.number)
                self._kept.clear()
                self._kept_indices = 0
            key = passes.read()
            if key is not END:
                self._keep(key)
            elif stops_at_end or passes.is_used_up:
                return END
        # A list that is no longer kept is replaced by a later one.
        return self._kept[(number - passes.position) % len(self._kept)]

    def _keep(self, key: Any) -> None:
        self._kept.append(key)
        self._kept_indices += length_of(key) or 1
        while self._kept_indices > KEPT_INDICES and len(self._kept) > 1:
            self._kept_indices -= length_of(self._kept.popleft()) or 1

    def _cut(self, cursor: FoundCursor, pieces: Iterator[PositionRange]) -> Iterator[Assignment]:
        for group, spans in numbered_as(cursor, self._size, self._groups(), pieces):
            *repeats, last = range(group * self._repeats, (group + 1) * self._repeats)
            for number in repeats:
                yield Assignment(number)
            yield Assignment(last, spans)

    def _indices_in(self, key: Any) -> list[Any]:
        """Return the indices that the loader requests from its data set for one batch."""
        return [key] if self._loader.batch_sampler is None else list(key)

    def _indices_in_all(self, keys: list[Any]) -> list[Any]:
        return [index for key in keys for index in self._indices_in(key)]

    def _query(self, imitation: Sampling | None) -> CursorQuery:
        length = length_of(self._loader.dataset)
        drawn = self._indices_in_all(self._first_lists[:FIRST_LISTS])
        compared = list(map(self._indices_in, self._first_lists[:: self._repeats]))
        lists = compared[:FIRST_LISTS]
        distinct = list(itertools.chain(*lists))
        name = self._options.name
        # The number drawn depends on the batch size, and a full sample is sketched in another way.
        keys = _probed_keys(drawn, length, spread(range(length or 0))) or drawn[: PROBES // 2]
        data = DataDescription(
            order="drawn",
            length=length or 1,
            sketches=() if name else probe_loader(self._loader, keys, stable_sketches) or (),
            name=name,
            batch_size=self._size,
            ranks=self._reader.ranks,
            draws=_digest_of(drawn),
            distinct_draws=_digest_of(distinct) if self._repeats > 1 else "",
            indices=self._sequence(compared),
            batches=self._groups(),
            rows=max(len(distinct) // max(len(lists), 1), 1),
        )
        former_keys = _probed_keys(drawn, length, hashed.spread(range(length or 1)))
        read = partial(probe_loader, self._loader, former_keys or drawn[: hashed.PROBES])
        query = CursorQuery(data, former_hashes=partial(read, hashed.hashes_of))
        if imitation is None:
            return query
        contents = partial(read, upgrade.digest_of_examples)
        shape = imitation.order, len(imitation.examples)
        return query._replace(former_name=partial(upgrade.name_of_indexed, name, contents, *shape))

    def _sequence(self, lists: list[list[Any]]) -> tuple[tuple[int, int], ...]:
        """Return the positions of the first rank's ``lists``, each with a hash of its index.

        The result is empty unless all batches have one size. Otherwise a position is no example.
        """
        parts = parts_of(self._sampler, without=self._loader.dataset)
        is_batch_sampler = "torch.BatchSampler" in map(samplers.class_of, parts[:2])
        missing = (length_of(self._loader.dataset) or math.inf) - self._groups() * self._size
        if not (is_batch_sampler or abs(missing) < self._size):
            return ()
        # Ranks take turns either by example, or by batch.
        distributed = sys.modules["torch.utils.data"].DistributedSampler
        stride = self._reader.ranks if any(isinstance(part, distributed) for part in parts) else 1
        placed = (
            (number * self._size + offset * stride, zlib.crc32(_digest_of([key]).encode()) % 256)
            for number, keys in enumerate(lists)
            for offset, key in enumerate(keys)
        )
        return tuple(itertools.islice(placed, MOST_COMPARED))


def _digest_of(indices: list[Any]) -> str:
    return digest(hashed.rounded({"indices": indices}))


def _probed_keys(drawn: list[Any], length: int | None, indices: list[int]) -> list[Any]:
    """Return ``indices`` in the form of the ``drawn`` keys; empty if those are not indices."""
    if length and drawn and isinstance(drawn[0], numbers.Integral):
        return indices
    if length and drawn and isinstance(drawn[0], list):
        return [[index] for index in indices]
    return []
