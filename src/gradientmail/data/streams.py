"""The feed for data that can only be read from its beginning: it passes over what others have.

It changes no seed and no epoch of a stream. Either may move examples between its splits.
"""

import itertools
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from typing import Any

from gradientmail.data.contents import digest
from gradientmail.data.feed import Feed
from gradientmail.data.hand import Source
from gradientmail.data.positions import Positions, Reader
from gradientmail.events.reporting import logger

FIRST_EXAMPLES = 8
"""A stream is known by so many examples, if they can be seen before they are batched."""
SLOW_SECONDS = 30.0
"""A node says so if passing over takes this long, and again whenever that time has doubled."""
_END = object()


class StreamFeed(Feed):
    """Any iterable. Its passes follow each other in one endless order."""

    advice = (
        "Nodes share a stream only if it has the same order on all: give it one seed, and its "
        "loader the same number of workers and ranks. With workers or ranks, the batch size must "
        'be equal too. If examples are changed at random, pass the same deal="name" everywhere'
    )

    def __init__(self, loader: Any, reader: Reader, name: str, done: int) -> None:
        """A new cursor begins after ``done`` batches."""
        super().__init__(loader, reader)
        self._given_name, self._done = name, done
        self.before_pass: Callable[[int], object] = bool
        """Gets the number of each pass."""
        # Workers and ranks take turns batch by batch, so their order depends on the batch size.
        self._batcher = getattr(loader, "base_dataloader", loader)
        self._workers = getattr(self._batcher, "num_workers", None)
        size = getattr(self._batcher, "batch_size", None)
        is_plain = self._workers == 0 and reader.ranks == 1 and hasattr(self._batcher, "collate_fn")
        self._counts_examples = is_plain and type(size) is int
        self._per_batch: int = size if size and self._counts_examples else 1
        self._positions: Positions | None = None
        self.has_passed_over, self._slow_seconds = False, SLOW_SECONDS
        self._batches = self._own_batches()
        self._undo.callback(self._batches.close)

    def epoch(self) -> Iterator[Any]:
        """The node's batches, up to the end of the next pass that has any."""
        for batch in self.uncounted_epoch():
            self.count_batch()
            yield batch

    def uncounted_epoch(self) -> Iterator[Any]:
        """Like ``epoch``, for a trainer that reads ahead. It must call ``count_batch`` too."""
        batches = itertools.dropwhile(lambda batch: batch is _END, self._batches)
        return itertools.takewhile(lambda batch: batch is not _END, batches)

    def uncounted_batches(self) -> Iterator[Any]:
        """The same, but across the ends of passes."""
        return filter(lambda batch: batch is not _END, self._batches)

    def count_batch(self) -> None:
        """The node's next step trains on the next batch."""
        if self._positions is not None:
            self._positions.advance(self._per_batch)

    def _all_batches(self) -> Iterator[Any]:
        """Pass after pass, each followed by ``_END``, until one is empty."""
        for number in itertools.count():
            self.before_pass(number)
            is_empty = True
            for batch in self.loader:
                is_empty = False
                yield batch
            if is_empty:
                return
            yield _END

    def _own_batches(self) -> Generator[Any]:
        batches = self._recognized(self._all_batches())
        if not self.name:
            return
        per_step, start = self._reader.accumulation * self._per_batch, self._done * self._per_batch
        source = Source(self.name, None, per_step, start, "" if self._given_name else self.advice)
        self._positions = Positions(self._reader, source)
        self._undo.callback(self._positions.close)
        chunks, read = itertools.batched(self._positions.upcoming(), self._per_batch), 0
        for wanted in (chunk[0] // self._per_batch for chunk in chunks):
            began = time.monotonic()
            for batch in batches:
                if batch is _END:
                    yield batch
                    began = time.monotonic()
                elif (read := read + 1) > wanted:
                    yield batch
                    break
                elif self._reader.is_stopping():
                    return
                else:
                    self.has_passed_over = True
                    self._tell_if_slow(time.monotonic() - began, wanted - read)
            else:
                return

    def _recognized(self, batches: Iterator[Any]) -> Iterator[Any]:
        """Set ``name`` from the beginning of ``batches``, and return all of them."""
        first = list[Any]()
        with self._noting_examples() as examples:
            for batch in batches:
                first.append(batch)
                if batch is _END or not 0 < len(examples) < FIRST_EXAMPLES:
                    break
        if first:
            name = self._given_name or examples or digest(first[0])
            size = getattr(self._batcher, "batch_size", None)
            turns = None if self._counts_examples else [self._workers, self._reader.ranks, size]
            self.name = digest([name, "stream", turns])
        return itertools.chain(first, batches)

    @contextmanager
    def _noting_examples(self) -> Generator[list[str]]:
        """The digests of the first examples, which are the same for any batch size."""
        examples = list[str]()
        if not self._counts_examples:
            yield examples
            return
        collate = self._batcher.collate_fn

        def noting(batch: list[Any]) -> Any:
            examples.extend(map(digest, batch[: FIRST_EXAMPLES - len(examples)]))
            return collate(batch)

        self._batcher.collate_fn = noting
        try:
            yield examples
        finally:
            self._batcher.collate_fn = collate

    def _tell_if_slow(self, seconds: float, left: int) -> None:
        if seconds >= self._slow_seconds:
            self._slow_seconds = 2 * seconds
            logger.warning(
                "for %.0f s, this node has passed over batches of its stream that the run has "
                "dealt already, and %d more follow. For a large corpus, let shared_queue deal its "
                "files instead",
                seconds,
                left,
            )
