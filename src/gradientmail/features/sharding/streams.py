"""Shards an iterable data set: each node reads it in order, and skips the others' batches."""

import itertools
import time
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

from gradientmail.errors import RunConfigMismatch
from gradientmail.events import LoopCaution
from gradientmail.events.spelling import as_user_writes
from gradientmail.features.sharding import samplers
from gradientmail.features.sharding.assignments import Bookmark, numbered_as
from gradientmail.features.sharding.catalog_match import is_same_data
from gradientmail.features.sharding.contents import digest
from gradientmail.features.sharding.example_values import read_example
from gradientmail.features.sharding.generators import RandomScope, generators_of, global_generators
from gradientmail.features.sharding.grant_queue import GrantSource
from gradientmail.features.sharding.loader_shard import LoaderShard, ShardOptions
from gradientmail.features.sharding.pairs import BY_NUMBER, Pairing
from gradientmail.features.sharding.parts import length_of, parts_of
from gradientmail.features.sharding.passes import END, Passes
from gradientmail.features.sharding.reader import Reader
from gradientmail.features.sharding.recognizer import CursorQuery, FoundCursor
from gradientmail.features.sharding.set_epoch import set_stream_epoch
from gradientmail.features.sharding.stream_start import StreamShape

SLOW_SECONDS = 30.0
"""A node warns if skipping has taken this long in all, and again each time that doubles."""
SLOW_SHARE = 0.25
"""It does not while skipping takes less than this share of its time."""


class StreamShard(LoaderShard):
    """Yields this node's share of any iterable, by reading it and skipping other nodes' batches.

    The stream gets the same global seeds on all nodes, so that a shuffle buffer or a wrapped loader
    yields the same sequence everywhere. A random stream is skipped too, since no finite test tells
    it from one that takes many crops from each file in turn.
    """

    advice = (
        "Give the stream the same seed, and its loader the same batch size and number of workers "
        "and ranks, on every node. If a generator wraps a DataLoader, pass the DataLoader itself"
    )

    def __init__(self, loader: Any, reader: Reader, options: ShardOptions) -> None:
        super().__init__(loader, reader, options)
        self.has_ended = False
        """Whether the run has ended, or the nodes together have exhausted the stream."""
        self._has_passed_over = False
        self._slow_seconds = SLOW_SECONDS
        self._skipping_seconds = 0.0
        self._opened_at = time.monotonic()
        self._shape = StreamShape(loader, reader.ranks)
        batches = options.limit or length_of(loader)
        self._pairing = Pairing(BY_NUMBER, batches, is_forward_only=True, name=options.name)
        parts = parts_of(self._shape.source)
        generators = generators_of([*parts, getattr(loader, "generator", None)])
        self._first_states = [(generator, generator.state_text()) for generator in generators]
        self._holds_iterator = any(isinstance(part, Iterator) for part in parts)
        self._can_begin_again = not (self._holds_iterator or self._shape.restores_itself)
        self._is_reopened = False
        """Whether an earlier loader of this node has had the same cursor."""
        self._reshuffle = options.reshuffle
        self._gets_epochs = False
        self._first_batch: str | None = None
        self._has_equal_passes = False
        self._seed_pass: Callable[[int], None] | None = None
        self._scope = RandomScope([])
        self._passes = Passes(self._begin_pass)
        self._batches = self._own_batches()
        self._undo.callback(self._passes.release)
        self._undo.callback(self._batches.close)

    def uncounted_epoch(self) -> Iterator[Any]:
        """Yield this node's batches, up to the end of the next pass that has any."""
        batches = itertools.dropwhile(lambda batch: batch is END, self._batches)
        return itertools.takewhile(lambda batch: batch is not END, batches)

    def uncounted_batches(self) -> Iterator[Any]:
        """Like ``uncounted_epoch``, but across the ends of passes."""
        return filter(lambda batch: batch is not END, self._batches)

    def _begin_pass(self, number: int) -> Iterable[Any]:
        if self._seed_pass is not None:
            self._seed_pass(number)
        if number or not samplers.has_state(self.loader):  # a restored state has its own epoch
            self._gets_epochs = set_stream_epoch(self.loader, number, self._reshuffle)
        can_restart = not isinstance(self.loader, Iterator)
        return itertools.islice(self.loader, self._options.limit if can_restart else None)

    def _own_batches(self) -> Generator[Any]:
        """Yield this node's batches, with ``END`` between two passes."""
        joined = self._reader.join(self._pairing)
        self._seed_pass = self._reader.pass_seeder(self._salt())
        self._scope = RandomScope(global_generators())
        query = self._query()
        while query is not None and not (self.has_ended or self._passes.is_used_up):
            self._bookmark = self._open(query, joined)
            yield from self._batches_of(self._bookmark)
            joined = self._reader.join(self._pairing) if self._bookmark is None else None

    def _salt(self) -> str:
        """Return what makes this stream's seeds differ from those of the node's other streams."""
        salt: list[object] = [self._options.name, self._shape.turns, self._reader.number]
        # A new generator is like another pass, unless a name says that it is the same sequence.
        if isinstance(self.loader, Iterator) and not self.is_named:
            closed = self._reader.history.closed_iterators
            function = getattr(self.loader, "__qualname__", "")
            if closed[function]:
                salt.append(closed[function])
            self._undo.callback(closed.update, [function])
        return digest(salt)

    def _query(self) -> CursorQuery | None:
        with self._scope.entered():
            return self._shape.query(self._passes, self._options.name, self._pairing.batches or 0)

    def _find_cursor(self, query: CursorQuery) -> FoundCursor:
        """Look the stream up. Its examples are refused only if it begins with them twice.

        Otherwise the run's seeds do not fix its order, and other first examples prove nothing.
        """
        with suppress(RunConfigMismatch):
            return self._reader.find_cursor(lambda: query)
        again = None
        if self._shape.has_persistent_workers:  # they take no new seeds, so it cannot be tried
            again = query
        elif self._can_begin_again:
            self._passes.close()
            again = self._query()
        is_fixed = again is not None and is_same_data(query.data, again.data)
        return self._reader.find_cursor(lambda: query._replace(may_be_shard=not is_fixed))

    def _open(self, query: CursorQuery, joined: Bookmark | None) -> Bookmark:
        """Follow the paired loader's bookmark ``joined``, or else start claiming batches."""
        reader = self._reader
        # even for a paired loader, to warn if the data differs
        cursor = self._find_cursor(query)
        if not self._passes.position:
            self._is_reopened = cursor.name in reader.history.cursors
            reader.history.cursors.add(cursor.name)
            if cursor.own_seeds:
                with self._scope.entered():
                    self._seed_by(cursor.name)
        if joined is not None:
            if joined.assignments.grant_queue is not None:
                joined.assignments.grant_queue.is_forward_only = True
            # passes may differ in length, so both loaders must skip the same ones
            if self._gets_epochs:
                self._passes.follow(joined.assignments)
            return joined
        size = self._shape.batch_positions
        source = GrantSource(
            cursor.name,
            length=None,
            per_batch=reader.accumulation * size,
            start=self._options.done * size,
            is_stream=True,
            reached=self._passes.position * size,
            job_positions=self._options.epochs * (self._pairing.batches or 0) * size,
            given_name=self._options.name,
        )
        cut = partial(numbered_as, cursor, size, self._pairing.batches)
        bookmark = reader.open(cursor, source, cut, self._pairing)
        self._has_equal_passes |= cursor.equal_passes
        self._passes.follow(bookmark.assignments)
        return bookmark

    def _seed_by(self, salt: object) -> None:
        """Give the stream other seeds, and begin its pass again if that loses nothing."""
        self._seed_pass = self._reader.pass_seeder(salt)
        if self._can_begin_again:
            self._passes.close()
        self._seed_pass(0)

    def _batches_of(self, bookmark: Bookmark) -> Iterator[Any]:
        """Yield the batches of ``bookmark`` until the stream ends or loses its pair."""
        assignments = bookmark.assignments
        cursor = assignments.cursor
        if cursor.is_inherited and cursor.last_pass is None and self._reshuffle is None:
            self._reshuffle = False  # the present pass has begun without an epoch
        for wanted in bookmark.upcoming():
            batch = END
            while batch is END:
                with self._scope.entered():
                    batch = self._read_on_to(wanted)
                if self._passes.is_used_up:
                    self.has_ended = self._has_passed_over
                if self._passes.is_used_up or self.has_ended:
                    return
                if batch is not END:
                    self._arrive(bookmark)
                yield batch
            if self._has_drifted():
                return

    def _arrive(self, bookmark: Bookmark) -> None:
        """Start publishing what is known of the passes, now that the node is at its own batch."""
        self._reshuffle = self._options.reshuffle
        assignments = bookmark.assignments
        if bookmark is assignments.first and assignments.grant_queue is not None:
            assignments.grant_queue.equal_passes = self._has_equal_passes
            self._passes.tell(assignments)

    def _read_on_to(self, wanted: int) -> Any:
        """Skip to batch ``wanted`` and return it; ``END`` if a pass or the run ends first."""
        passes = self._passes
        while True:
            began = time.monotonic()
            if passes.can_leap(wanted) and self._may_leap():
                passes.leap_towards(wanted)
            batch = passes.read()
            if batch is END:
                return batch
            self._look_at(batch)
            if passes.position > wanted:
                return batch
            self._has_passed_over = True
            if self._reader.has_run_ended():
                self.has_ended = True
                return END
            self._tell_if_slow(time.monotonic() - began, wanted - passes.position)

    def _may_leap(self) -> bool:
        """Whether earlier passes can be skipped without changing the later ones.

        They cannot if the stream counts its own epochs, or keeps state in a generator or an
        iterator. A persistent worker may keep such state in its own copy, where it is invisible.
        A stream that this node has opened before, and that has begun alike, counts no epochs.
        """
        if self._has_equal_passes:
            return True
        counts_no_epochs = self._gets_epochs or self._is_reopened
        if not counts_no_epochs or self._holds_iterator or self._shape.has_persistent_workers:
            return False
        return all(generator.state_text() == first for generator, first in self._first_states)

    def _look_at(self, batch: Any) -> None:
        """Note whether the second pass begins like the first."""
        passes = self._passes
        if self._first_batch is None:
            self._first_batch = digest(read_example(batch))
        elif passes.number == 1 and passes.position == passes.start + 1:
            self._has_equal_passes = digest(read_example(batch)) == self._first_batch

    def _tell_if_slow(self, seconds: float, left: int) -> None:
        self._skipping_seconds += seconds
        total = self._skipping_seconds
        if total >= max(self._slow_seconds, SLOW_SHARE * (time.monotonic() - self._opened_at)):
            self._slow_seconds = 2 * total
            self._reader.emit(
                LoopCaution(
                    subject="slow stream",
                    detail=f"this node has spent {total:.0f} s skipping batches of its stream "
                    f"that were already assigned, and has {left} more to skip",
                    advice="For a large corpus, shard its files with shared_queue instead. If the "
                    "stream draws random examples, or the model generates it, pass "
                    + as_user_writes("deal=False"),
                )
            )
