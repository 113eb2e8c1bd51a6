"""Shards a loader whose sampler yields each example once, either in order or shuffled.

Each position in the shared data order is one example. Nodes with different batch sizes therefore
split an epoch exactly, and shuffling needs no memory.
"""

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from gradientmail.features.sharding import samplers
from gradientmail.features.sharding.assignments import Assignment, Bookmark, numbered
from gradientmail.features.sharding.catalog import DataDescription, Sketch
from gradientmail.features.sharding.catalog_match import is_same_data
from gradientmail.features.sharding.grant_queue import GrantSource, PositionRange
from gradientmail.features.sharding.granted_examples import GrantedExamples
from gradientmail.features.sharding.loader_shard import ShardOptions
from gradientmail.features.sharding.order import new_ones_first
from gradientmail.features.sharding.pairs import BY_NUMBER, Pairing
from gradientmail.features.sharding.probe import Summary, probe_loader, spread, stable_sketches
from gradientmail.features.sharding.reader import Reader
from gradientmail.features.sharding.recognizer import CursorQuery, FoundCursor
from gradientmail.features.sharding.samplers import Batching, Sampling
from gradientmail.features.sharding.upgrade import cursors as upgrade
from gradientmail.features.sharding.upgrade import examples as hashed


class PlainOrder:
    """Yields this node's batches of indices in place of a sequential or random sampler.

    It computes them from the granted positions, with a shuffle that all nodes share or in the
    data's own order. An unshuffled loader keeps its original batches, because the user may have
    sorted the data for them, unless its batch size differs from that of the cursor's first node.
    """

    def __init__(
        self,
        loader: Any,
        reader: Reader,
        options: ShardOptions,
        batching: Batching,
        sampling: Sampling,
        cursor: FoundCursor | None = None,
    ) -> None:
        self._loader = loader
        self._reader = reader
        self._options = options
        self._batching = batching
        self._sampling = sampling
        self._sizes = self._present_sizes()
        self._is_sequential = sampling.order == "sequential"
        self._batches = len(loader)
        self._batch_positions = max(sampling.positions_in(batching.size), sampling.chunk)
        self.length = len(sampling.examples)
        if self._is_sequential and options.limit:
            self._batches = min(self._batches, options.limit)
            self.length = min(self.length, options.limit * self._batch_positions)
        self._pass_indices = min(len(batching.sampler), self._batches * batching.size)
        """The number of indices that the loader takes from its sampler in a pass."""
        joined = None if cursor else reader.join(self._pairing())
        self.bookmark = joined or self._open(cursor or reader.find_cursor(self._query))

    def is_outdated(self) -> bool:
        """Whether the data set or the batch size has changed, and with it the order."""
        return self._sizes != self._present_sizes()

    def keys(self) -> Iterator[list[Any]]:
        """Yield the index lists for one pass of the loader."""
        examples = self._sampling.examples
        count = len(examples)
        is_numbered = self._is_sequential and not self.bookmark.assignments.pairing.is_recut
        for batch in itertools.islice(self.bookmark.upcoming(), self._batches):
            places = self._places_in(batch) if is_numbered else batch
            yield [examples[place % count] for place in self._batching.own(places)]

    def _present_sizes(self) -> tuple[int, int]:
        return len(self._batching.sampler), len(self._loader)

    def _pairing(self) -> Pairing:
        sampler = self._batching.sampler
        shape = (self._sampling.order, self.length, self._batching.size)
        pairing = partial(Pairing, batches=self._batches)
        if self._is_sequential:
            return pairing(BY_NUMBER, shape=shape)
        if attribute := samplers.seed_attribute(sampler):
            return pairing((shape, getattr(sampler, attribute)))
        if sampler.generator is None:
            return pairing(None)
        return pairing((shape, sampler.generator.initial_seed()), generator=sampler.generator)

    def _query(self) -> CursorQuery:
        examples = self._sampling.examples
        name = self._options.name
        order = self._sampling.order
        size = self._batch_positions if self._is_sequential else 1
        data = DataDescription(order, self.length, self._sketches(examples), name, size)
        read = partial(self._probe, hashed.spread(examples))
        contents = partial(read, upgrade.digest_of_examples)
        former = partial(upgrade.name_of_indexed, name, contents, order, self.length)
        # The job's description has a lasting subset, and ignores the order of its indices.
        is_subset = samplers.class_of(self._batching.sampler) == "torch.SubsetRandomSampler"
        is_compared = isinstance(examples, range) or (is_subset and self._options.epoch is not None)
        hashes = partial(read, hashed.hashes_of)
        return CursorQuery(data, former, hashes, self._known(data), may_be_shard=not is_compared)

    def _sketches(self, examples: Sequence[int]) -> tuple[Sketch, ...]:
        return () if self._options.name else self._probe(spread(examples), stable_sketches) or ()

    def _probe[T](self, keys: list[Any], summary: Summary[T]) -> T | None:
        if self._loader.batch_sampler is None:  # the data set is indexed by lists
            keys = [[key] for key in keys]
        return probe_loader(self._loader, keys, summary)

    def _known(self, data: DataDescription) -> int:
        """In a fork, return the length of the parent's data if ``data`` extends it; else 0."""
        coordinator = self._reader.coordinator
        entries = () if coordinator is None else coordinator.earlier_entries()
        earlier = [entry.data for entry in entries if entry.from_parent]
        for theirs in sorted(earlier, key=lambda other: -other.length):
            if 0 < theirs.length < data.length:
                first = self._sampling.examples[: theirs.length]
                ours = replace(data, length=theirs.length, sketches=self._sketches(first))
                if theirs.fields:
                    hashes = self._probe(hashed.spread(first), hashed.hashes_of)
                    ours = replace(ours, fields=hashes or ())
                if is_same_data(ours, theirs):
                    return theirs.length
        return 0

    def _open(self, cursor: FoundCursor) -> Bookmark:
        pairing = self._pairing()
        is_trimmed = not cursor.is_inherited and cursor.pass_positions not in (0, self.length)
        if is_trimmed:
            self.length = cursor.pass_positions
        done = self._options.done % self._batches
        source = GrantSource(
            cursor.name,
            length=None if self._is_sequential else self.length,
            per_batch=self._batch_positions,
            start=self._sampling.positions_in(done * self._batching.size),
            job_positions=self._options.epochs * self.length,
            given_name=self._options.name,
            epoch=self._options.epoch,
            pass_positions=self.length,
        )
        if cursor.known:  # an unshuffled loader keeps its batches, so it begins with a whole one
            before = cursor.known % cursor.batch_size
            source = replace(source, length=None, start=cursor.known - before)
            if not self._is_sequential:
                place = partial(new_ones_first, known=cursor.known)
                self._sampling = replace(self._sampling, place=place)
        has_own_size = cursor.batch_size == self._batch_positions and not cursor.is_inherited
        if self._is_sequential and has_own_size and not is_trimmed:
            return self._reader.open(cursor, source, self._whole_batches, pairing)
        recut = partial(self._recut, block=1 if cursor.is_inherited else cursor.batch_size)
        pairing = replace(pairing, is_recut=self._is_sequential)
        return self._reader.open(cursor, source, recut, pairing)

    def _whole_batches(self, pieces: Iterator[PositionRange]) -> Iterator[Assignment]:
        return numbered(pieces, self._batch_positions, self.length, self._batches)

    def _places_in(self, number: int) -> list[int]:
        """Return the sampler's indices for batch ``number`` of an unshuffled loader."""
        start = number % self._batches * self._batching.size
        stop = min(start + self._batching.size, self._pass_indices)
        [rank] = self._sampling.picks
        return [(index * self._sampling.chunk + rank) % self.length for index in range(start, stop)]

    def _recut(self, pieces: Iterator[PositionRange], block: int) -> Iterator[Assignment]:
        """Re-batch to this loader's batch size. The cursor assigns ``block`` examples at a time.

        The first pass ends with the data's, so that a restart has the short batch in its place.
        """
        sampling = self._sampling
        size = self._batching.size
        kept = self.length
        if self._batching.drop_last and kept > self._batch_positions:
            kept -= kept % self._batch_positions
        first = next(pieces)
        examples = GrantedExamples(itertools.chain([first], pieces), block, self.length, kept)
        chunks = itertools.batched(examples, sampling.chunk)
        picked = (chunk[pick] for chunk in chunks for pick in sampling.picks)
        done = first.start % self.length // self._batch_positions * size
        indices = 0
        while True:
            for start in range(done, self._pass_indices, size):
                batch = itertools.islice(picked, min(size, self._pass_indices - start))
                places = list(map(sampling.place, batch, itertools.repeat(self.length)))
                if not places:
                    return
                indices += len(places)
                yield Assignment(places, examples.spans_until(sampling.positions_in(indices)))
            done = 0
