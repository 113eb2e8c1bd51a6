"""Passes the granted ranges of a data set between the background thread and the training thread.

Each field has one writer, and the queues change only by atomic operations. There is no lock,
because Ctrl-C or a signal handler could leave it held.
"""

import queue
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from random import Random
from typing import NamedTuple

from gradientmail.exchange.cursors import Span
from gradientmail.node.learner.counts import Counts
from gradientmail.session.data.order import POSITIONS, random_epoch

TIMEOUT_SECONDS = 5.0
"""A node that has run out of positions waits this long for the store, once per outage."""
FEW_BATCHES = 4
"""The number of batches in the first grant, and in each range read without a grant."""


@dataclass(frozen=True, slots=True)
class Source:
    """Describes a data set to the ``ShardCoordinator``: its cursor, length and batch size."""

    name: str
    """The name of its cursor, which is the same on all nodes that have this data."""
    length: int | None
    """The number of positions in one shuffled pass; None for an order that starts at 0."""
    per_batch: int
    """The positions in one batch of all ranks. A grant is a multiple of that."""
    start: int = 0
    """The offset into the first epoch at which a new cursor starts."""
    is_stream: bool = False
    """A stream cannot go back to positions that other nodes return."""
    reached: int = 0
    """The position that the stream has already reached."""


class PositionRange(NamedTuple):
    """A range of positions in the shared data order, for this node to read.

    ``is_granted`` is False if the node has chosen the range itself, as during an outage.
    """

    start: int
    stop: int
    is_granted: bool


class Mark(NamedTuple):
    """Records how many granted data ``positions`` a loader's batches use up to this ``step``."""

    step: int
    positions: int


class GrantQueue:
    """Passes one loader's data grants from the background thread to the training thread.

    In the other direction, it tells the ``ShardCoordinator`` how far the loader has read.
    """

    def __init__(
        self, source: Source, counts: Counts, random: Random, wake: Callable[[], None]
    ) -> None:
        self.source = source
        self._counts = counts
        self._random = random
        self._wake = wake

        # From the training thread
        self.began = Mark(counts.step, positions=0)
        self._newest = self.began
        self.stepped = self.began
        """The mark of the last step that is known to be complete."""
        self.is_forward_only = source.is_stream
        self.last_pass: tuple[int, Span] | None = None
        """The number and batch range of the latest pass that was read to its end."""
        self.equal_passes = False
        self.apart: dict[int, int] = {}
        """The unpaired loaders. Stored in the next cursor record, like the two fields above."""
        self.marks = deque[Mark]()
        """One mark per batch. The coordinator removes those that are committed or dropped."""
        self.drawn = 0
        """The number of granted positions that the loader has requested, including prefetch."""
        self.reached = source.reached
        """The end of the last range that the training thread has taken."""
        self.is_released = False
        self._taken = 0
        self._is_alone = False

        # From the coordinator
        self.grants = queue.SimpleQueue[Span | None]()
        """Granted spans. A None signals that the store responds, but has granted nothing yet."""
        self.refill_at = 0
        """The coordinator claims more once ``drawn`` reaches this value."""
        self.readers = 1
        """The number of loaders, on all nodes, that read this data."""
        self.has_failed = False

    def pieces(self, max_wait: float) -> Iterator[PositionRange]:
        """Yield ranges of granted positions forever.

        If no grant arrives for ``max_wait`` seconds, yield randomly chosen ranges until one does.
        """
        spare: Iterator[PositionRange] | None = None
        while not self._is_alone:
            span = self._next_grant(0 if spare else max_wait)
            if span is None:
                spare = spare or self._spare()
                piece = next(spare)
            else:
                spare = None
                piece = PositionRange(*span, is_granted=True)
                self._taken += piece.stop - piece.start
            self.reached = piece.stop
            yield piece
        yield PositionRange(self.reached, POSITIONS, is_granted=False)

    def go_alone(self) -> None:
        """Stop claiming. After the current range, the node reads every position."""
        self._is_alone = True
        self.is_released = True

    def _next_grant(self, max_wait: float) -> Span | None:
        self._draw(self._taken)
        with suppress(queue.Empty):
            while True:
                if span := self.grants.get(timeout=0 if self.has_failed else max_wait):
                    return span
        return None

    def _spare(self) -> Iterator[PositionRange]:
        """Yield random ranges that other nodes in the same outage are unlikely to choose."""
        length = self.source.length
        size = FEW_BATCHES * self.source.per_batch
        start = self.reached
        if length is not None:
            start = random_epoch(length, self._random) + self._random.randrange(length)
        while True:
            if length is None:
                start += size * self._random.randrange(2 * self.readers - 1)
            yield PositionRange(start, start + size, is_granted=False)
            start += size

    def train_on(self, granted: int, ahead: int) -> None:
        """Record that the next step trains on ``granted`` more positions.

        ``ahead`` is the number of positions that the loader has prefetched beyond those.
        """
        step = self._counts.step + 1
        positions = self._newest.positions + granted
        if step > self._newest.step:
            self.stepped = self._newest
        self._newest = Mark(step, positions)
        if granted:
            self.marks.append(self._newest)
        self._draw(min(positions + ahead, self._taken))

    def _draw(self, drawn: int) -> None:
        before = self.drawn
        self.drawn = max(self.drawn, drawn)
        if before < self.refill_at <= drawn:
            self._wake()

    @property
    def given_out(self) -> int:
        """The number of granted positions in the batches that the training loop has received."""
        return self._newest.positions
