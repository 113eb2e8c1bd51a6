"""Fingerprints an iterable data set, so that nodes can tell whether they read the same stream.

It uses the first examples, without reading them twice.
"""

import math
from functools import partial
from typing import Any

from gradientmail.features.sharding import samplers
from gradientmail.features.sharding.catalog import DataDescription, Sketch
from gradientmail.features.sharding.contents import digest
from gradientmail.features.sharding.example_values import Example, read_example, read_rows
from gradientmail.features.sharding.passes import END, Passes
from gradientmail.features.sharding.recognizer import CursorQuery
from gradientmail.features.sharding.sketches import sketches_of
from gradientmail.features.sharding.upgrade import cursors as upgrade
from gradientmail.features.sharding.upgrade import examples as hashed

FIRST_EXAMPLES = 32
"""The stream of a ``DataLoader`` is identified by this many examples; any other by one batch."""
CHECK_BITS = 10
"""Examples that are too few to sketch get a checksum of this length, which they share with many."""


class _Start:
    """Copies of a stream's first examples, since a collator or a script may change them."""

    def __init__(self) -> None:
        self.examples = list[Example]()
        self.rows = 0
        """The examples in the first batch, if they were read from it."""
        self.digests = list[str]()
        """This field and the next are what older runs know the stream by."""
        self.rounded = list[Example]()

    def add_example(self, example: object) -> None:
        self.examples.append(read_example(example))
        self._add_former(example)

    def add_first_batch(self, batch: object) -> None:
        self.examples = read_rows(batch)
        self.rows = len(self.examples)
        self._add_former(batch)

    def _add_former(self, value: object) -> None:
        if len(self.rounded) < hashed.STREAM_EXAMPLES:
            self.digests.append(digest(value))
            self.rounded.append(hashed.rounded(value))

    def sketches(self) -> tuple[Sketch, ...]:
        if found := sketches_of(self.examples[:FIRST_EXAMPLES]):
            return found
        checksum = int(digest(self.rounded), 16) % 2**CHECK_BITS
        return (Sketch(field="", kind="id", bits=f"{checksum:0{CHECK_BITS}b}"),)


class StreamShape:
    """How the loader of an iterable data set forms batches: its workers, ranks and batch size.

    It also fingerprints the stream's first examples, to look them up in the run's catalog.
    """

    def __init__(self, loader: Any, ranks: int) -> None:
        self._ranks = ranks
        self._batcher = getattr(loader, "base_dataloader", loader)
        is_dataloader = samplers.is_dataloader(self._batcher)
        workers = getattr(self._batcher, "num_workers", None)
        size = getattr(self._batcher, "batch_size", None)
        self.source = loader.dataset if is_dataloader else loader
        """The object that yields the examples."""
        self.restores_itself = samplers.has_state(loader) or samplers.has_state(self.source)
        """If so, it may begin anywhere, and other first examples are no reason to refuse it."""
        self.has_persistent_workers = is_dataloader and self._batcher.persistent_workers
        self.turns: list[object] | None = [workers, ranks, size]
        """The numbers of workers and ranks, and the batch size, which determine the batch order.

        None for a single process without workers. A position is then one example, not one batch.
        """
        self.batch_positions = 1
        if is_dataloader and not workers and ranks == 1 and size:
            self.turns = None
            self.batch_positions = size

    def query(self, passes: Passes, name: str, batches: int) -> CursorQuery | None:
        """Peek at the beginning of ``passes``, and describe it. None if the stream is empty."""
        start = _Start()
        if self.turns is None:
            self._peek_at_examples(passes, start)
        else:
            self._peek_at_batches(passes, start)
        if not start.examples:
            return None
        data = DataDescription(
            order=f"stream {digest(self.turns)}",
            length=0,
            sketches=start.sketches(),
            name=name,
            batch_size=self.batch_positions,
            ranks=self._ranks,
            batches=0 if self.restores_itself else batches,
            rows=start.rows or self.batch_positions,
        )
        return CursorQuery(
            data,
            partial(upgrade.name_of_stream, name, start.digests, self.turns),
            partial(hashed.field_digests, start.rounded),
        )

    def _peek_at_batches(self, passes: Passes, start: _Start) -> None:
        """Look beyond one batch only if workers prefetch: a generator may follow the model."""
        if (batch := passes.peek()) is not END:
            start.add_first_batch(batch)
        if start.examples and getattr(self._batcher, "num_workers", 0):
            for _ in range(math.ceil(FIRST_EXAMPLES / start.rows) - 1):
                if (batch := passes.peek()) is END:
                    break
                start.examples += read_rows(batch)

    def _peek_at_examples(self, passes: Passes, start: _Start) -> None:
        """Note the first examples before they are batched."""
        collate = self._batcher.collate_fn

        def noting(batch: Any) -> Any:
            rows = batch if isinstance(batch, list) else [batch]
            for example in rows[: FIRST_EXAMPLES - len(start.examples)]:
                start.add_example(example)
            return collate(batch)

        self._batcher.collate_fn = noting
        try:
            while len(start.examples) < FIRST_EXAMPLES and (batch := passes.peek()) is not END:
                if not start.examples:  # this loader does not call its ``collate_fn``
                    start.add_first_batch(batch)
                    break
        finally:
            self._batcher.collate_fn = collate
