"""The feed for data that can only be read from its beginning: it passes over what others have."""

import itertools
import time
from collections.abc import Callable, Generator, Iterable, Iterator
from functools import partial
from typing import Any

from gradientmail.data import legacy, samplers
from gradientmail.data.assignments import BY_NUMBER, Bookmark, Pairing, numbered
from gradientmail.data.contents import digest
from gradientmail.data.describing import Example, field_digests, read_example
from gradientmail.data.feed import Feed, FeedOptions
from gradientmail.data.generators import RandomScope, generators_of, global_generators
from gradientmail.data.grant_queue import Source
from gradientmail.data.parts import length_of, parts_of
from gradientmail.data.passes import END, Passes
from gradientmail.data.reader import Reader
from gradientmail.data.recognizing import CursorQuery
from gradientmail.data.reshuffling import set_stream_epoch
from gradientmail.events.reporting import logger
from gradientmail.exchange.catalog import DataDescription

FIRST_EXAMPLES = 16
"""A stream is known by so many examples, if they can be seen before they are batched."""
SLOW_SECONDS = 30.0
"""A node says so if passing over takes this long, and again whenever that time has doubled."""


class StreamFeed(Feed):
    """Any iterable. Its passes follow each other in one endless order.

    It runs under the same global seeds on all nodes, so that it shuffles alike. A generator gets
    those only if the user has named it: it often draws at random without end, and would then have
    to be replayed from its beginning after every restart.
    """

    advice = (
        "Nodes share a stream only if it has the same order on all: give it one seed, and its "
        "loader the same number of workers and ranks. With workers or ranks, the batch size must "
        "be equal too. In place of a generator around a DataLoader, pass the DataLoader itself"
    )

    def __init__(self, loader: Any, reader: Reader, options: FeedOptions) -> None:
        super().__init__(loader, reader, options)
        self.has_ended = False
        """Whether the run has ended, or the nodes have used the stream up between them."""
        self._has_passed_over = False
        self._slow_seconds = SLOW_SECONDS
        self._can_restart = not isinstance(loader, Iterator)
        self._batcher = getattr(loader, "base_dataloader", loader)
        workers = getattr(self._batcher, "num_workers", None)
        size = getattr(self._batcher, "batch_size", None)
        self._turns: list[object] | None = [workers, reader.ranks, size]
        """Workers and ranks take turns batch by batch, so the order depends on these numbers.
        Without them it is None, and a position is one example instead of one batch."""
        self._batch_positions = 1
        if samplers.is_dataloader(self._batcher) and not workers and reader.ranks == 1 and size:
            self._turns = None
            self._batch_positions = size
        parts = parts_of(loader.dataset if samplers.is_dataloader(self._batcher) else loader)
        generators = generators_of([*parts, getattr(loader, "generator", None)])
        self._first_states = [(generator, generator.state_text()) for generator in generators]
        self._keeps_place = any(isinstance(part, Iterator) for part in parts)
        """A stream that holds an iterator may go on in it, so none of its passes is left out."""
        self._seed_pass: Callable[[int], None] | None = None
        self._scope = RandomScope([])
        self._passes = Passes(self._begin_pass)
        self._batches = self._own_batches()
        self._undo.callback(self._passes.close)
        self._undo.callback(self._batches.close)

    def epoch(self) -> Iterator[Any]:
        """The node's batches, up to the end of the next pass that has any."""
        for batch in self.uncounted_epoch():
            self.count_batch()
            yield batch

    def uncounted_epoch(self) -> Iterator[Any]:
        """Like ``epoch``, for a trainer that reads ahead. It must call ``count_batch`` too."""
        batches = itertools.dropwhile(lambda batch: batch is END, self._batches)
        return itertools.takewhile(lambda batch: batch is not END, batches)

    def uncounted_batches(self) -> Iterator[Any]:
        """Like ``uncounted_epoch``, but across the ends of passes."""
        return filter(lambda batch: batch is not END, self._batches)

    def _begin_pass(self, number: int) -> Iterable[Any]:
        if self._seed_pass is not None:
            self._seed_pass(number)
        if number or not samplers.has_state(self.loader):  # a restored state has its own epoch
            set_stream_epoch(self.loader, number, self._options.reshuffle)
        return itertools.islice(self.loader, self._options.limit if self._can_restart else None)

    def _own_batches(self) -> Generator[Any]:
        """The node's batches, with ``END`` between two passes."""
        self._bookmark = self._open()
        if self._bookmark is None:
            return
        for wanted in self._bookmark.upcoming():
            batch = END
            while batch is END:
                with self._scope.entered():
                    batch = self._read_on_to(wanted)
                if self._passes.is_used_up:
                    self.has_ended = self._has_passed_over
                if self._passes.is_used_up or self.has_ended:
                    return
                yield batch

    def _read_on_to(self, wanted: int) -> Any:
        """Batch number ``wanted``; ``END`` if a pass or the run ends before it."""
        passes = self._passes
        began = time.monotonic()
        if not self._keeps_place and passes.leap_towards(wanted):
            for generator, first_state in self._first_states:
                if generator.state_text() != first_state:  # it would draw its first passes again
                    generator.shift(passes.number)
        while True:
            batch = passes.read()
            if batch is END or passes.position > wanted:
                return batch
            self._has_passed_over = True
            if self._reader.has_run_ended():
                self.has_ended = True
                return END
            self._tell_if_slow(time.monotonic() - began, wanted - passes.position)

    def _open(self) -> Bookmark | None:
        """Join a loader beside this one, or begin to claim batches. None if the stream is empty."""
        reader = self._reader
        name = self._options.name
        batches = self._options.limit or length_of(self.loader)
        pairing = Pairing(BY_NUMBER, batches, is_stream=True)
        joined = reader.join(pairing)
        if self._can_restart or name:
            # Nodes that cannot share a cursor must not draw the same either.
            salt = digest([name, self._turns, joined.number if joined else 0])
            self._seed_pass = reader.pass_seeder(salt)
            self._scope = RandomScope(global_generators())
        with self._scope.entered():
            query = self._query()  # also beside another stream, so that their generators stay equal
        if joined is not None:
            if joined.assignments.grant_queue is not None:
                joined.assignments.grant_queue.is_forward_only = True
            self._passes.follow(joined)
            return joined
        if query is None:
            return None
        cursor = reader.find_cursor(lambda: query)
        size = self._batch_positions
        source = Source(
            cursor.name,
            length=None,
            per_batch=reader.accumulation * size,
            start=self._options.done * size,
            is_stream=True,
        )
        bookmark = reader.open(source, partial(numbered, size=size), pairing)
        self._passes.connect(cursor, bookmark, size)
        return bookmark

    def _query(self) -> CursorQuery | None:
        """Describe the stream by its beginning, which is read only once. None if it is empty."""
        if self._turns is None:
            examples, digests = self._first_examples()
        else:
            batch = self._passes.peek()
            examples = list[Example]() if batch is END else [read_example(batch)]
            digests = [digest(batch)]
        if not examples:
            return None
        name = self._options.name
        data = DataDescription(
            order=f"stream {digest(self._turns)}",
            length=0,
            fields=field_digests(examples),
            name=name,
            batch_size=self._batch_positions,
        )
        legacy_name = digest([name or digests[: legacy.STREAM_EXAMPLES], "stream", self._turns])
        return CursorQuery(data, legacy_name)

    def _first_examples(self) -> tuple[list[Example], list[str]]:
        """The first examples and their digests, as they are before the loader batches them."""
        examples = list[Example]()
        digests = list[str]()
        collate = self._batcher.collate_fn

        def noting(batch: Any) -> Any:
            rows = batch if isinstance(batch, list) else [batch]
            for example in rows[: FIRST_EXAMPLES - len(examples)]:
                examples.append(read_example(example))
                digests.append(digest(example))
            return collate(batch)

        self._batcher.collate_fn = noting
        try:
            while len(examples) < FIRST_EXAMPLES:
                batch = self._passes.peek()
                if batch is END:
                    break
                if not examples:  # this loader does not call its ``collate_fn``
                    return [read_example(batch)], [digest(batch)]
        finally:
            self._batcher.collate_fn = collate
        return examples, digests

    def _tell_if_slow(self, seconds: float, left: int) -> None:
        if seconds >= self._slow_seconds:
            self._slow_seconds = 2 * seconds
            logger.warning(
                "for %.0f s, this node has passed over batches of its stream that the run has "
                "dealt already, and %d more follow. For a large corpus, let shared_queue deal its "
                "files instead. A stream that draws its examples at random needs deal=False",
                seconds,
                left,
            )
