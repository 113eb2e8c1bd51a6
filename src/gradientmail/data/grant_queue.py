"""The positions of one loop over data, as the training thread and the loop's thread share them.

Each field has one writer, and the queues change by atomic operations. A lock would not do: Ctrl-C
or a signal handler could leave it held.
"""

import queue
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from random import Random
from typing import NamedTuple

from gradientmail.data.order import POSITIONS, random_epoch
from gradientmail.exchange.cursors import Span
from gradientmail.learner.counts import Counts

PATIENCE_SECONDS = 5.0
"""A node without positions waits this long for a silent store, once in an outage."""
FEW_BATCHES = 4
"""The size of the first grant, and of each piece that a node reads without a grant."""


@dataclass(frozen=True, slots=True)
class Source:
    """A data set, as one node reads it."""

    name: str
    """The name of its cursor, which is the same on all nodes that have this data."""
    length: int | None
    """The positions in a pass of a keyed shuffle; None for an order that begins at 0."""
    per_batch: int
    """The positions in one batch of all ranks. A grant is a multiple of that."""
    start: int = 0
    """How far into its first epoch a new cursor begins."""
    is_stream: bool = False
    """A stream cannot go back to positions that other nodes return."""
    reached: int = 0
    """Where the stream is already."""


class PositionRange(NamedTuple):
    """Consecutive positions to read."""

    start: int
    stop: int
    is_granted: bool


class Mark(NamedTuple):
    """The learner's steps up to ``step`` train on so many granted ``positions``."""

    step: int
    positions: int


class GrantQueue:
    """Passes grants to the training thread, and tells the dealer how far that has come."""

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
        """The number and the batches of the newest pass that was read to its end."""
        self.equal_passes = False
        self.apart: dict[int, int] = {}
        """Like ``last_pass`` and ``equal_passes``, it goes into the cursor's next record."""
        self.marks = deque[Mark]()
        """A mark for each batch. The dealer removes those whose fate is known."""
        self.drawn = 0
        """The granted positions that the loader has asked for. It works ahead of the steps."""
        self.reached = source.reached
        """The end of the last piece that the training thread has taken."""
        self.is_released = False
        self._taken = 0
        self._is_alone = False

        # From the dealer
        self.grants = queue.SimpleQueue[Span | None]()
        """None says that the store answers, although it has granted nothing yet."""
        self.refill_at = 0
        """The dealer claims more once ``drawn`` has come this far."""
        self.readers = 1
        """The loops, on all nodes, that read this data."""
        self.has_failed = False

    def pieces(self, patience: float) -> Iterator[PositionRange]:
        """The granted positions, without end.

        If none come for ``patience`` seconds, the node chooses its own until they do.
        """
        spare: Iterator[PositionRange] | None = None
        while not self._is_alone:
            span = self._next_grant(0 if spare else patience)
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
        """Claim no more. After the present piece, the node reads every position."""
        self._is_alone = True
        self.is_released = True

    def _next_grant(self, patience: float) -> Span | None:
        self._draw(self._taken)
        with suppress(queue.Empty):
            while True:
                if span := self.grants.get(timeout=0 if self.has_failed else patience):
                    return span
        return None

    def _spare(self) -> Iterator[PositionRange]:
        """Pieces that other nodes in the same outage are unlikely to choose."""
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
        """The next step trains on so many more ``granted`` positions; the loader is ``ahead``."""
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
        """The granted positions in the batches that the loop has got."""
        return self._newest.positions
