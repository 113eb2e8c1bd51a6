"""Reads a stream or a sampler epoch after epoch, as one endless sequence of numbered batches."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from gradientmail.features.sharding.assignments import Assignments
from gradientmail.features.sharding.grant_queue import GrantQueue

END = object()
"""The marker that is returned between two passes."""


class Pass(NamedTuple):
    """One complete pass over a stream or a sampler: its number, and the range of its batches."""

    number: int
    start: int
    """The number of its first batch."""
    batches: int


class Passes:
    """Reads a stream or a sampler pass after pass, and numbers the batches across passes.

    Once it knows the length of one pass, it can skip whole passes without reading them.
    """

    def __init__(self, begin: Callable[[int], Iterable[Any]]) -> None:
        """``begin`` gets the number of a pass, and returns its batches."""
        self._begin = begin
        self.number = 0
        """The number of the current pass."""
        self.position = 0
        """The number of the next batch."""
        self.is_used_up = False
        """Whether a pass was empty."""
        self.start = 0
        """The number of the current pass's first batch."""
        self._known: Pass | None = None
        self._batches: Iterator[Any] | None = None
        self._peeked = deque[Any]()
        self._grant_queue: GrantQueue | None = None

    def tell(self, assignments: Assignments) -> None:
        """Publish future epoch boundaries in the cursor, if all nodes number batches the same."""
        if assignments.cursor.numbers_alike:
            self._grant_queue = assignments.grant_queue

    def follow(self, assignments: Assignments) -> None:
        """Load the cursor's last epoch boundary, so that zipped loaders skip the same epochs."""
        cursor = assignments.cursor
        if cursor.numbers_alike and cursor.last_pass is not None:
            number, (start, stop) = cursor.last_pass
            self._known = Pass(number, start, max(stop - start, 1))

    def peek(self) -> Any:
        """Look one batch further into the first pass. ``read`` still returns that batch."""
        self._peeked.append(self._fetch())
        return self._peeked[-1]

    def read(self) -> Any:
        """Return the next batch, or ``END``. The next pass starts only with the following call."""
        batch = self._peeked.popleft() if self._peeked else self._fetch()
        if batch is not END:
            self.position += 1
        elif self.position == self.start:
            self.is_used_up = True
        else:
            self._note_pass()
            self._move_to(self.number + 1, self.position)
        return batch

    def can_leap(self, wanted: int, least: int = 0) -> bool:
        """Whether batch ``wanted`` is far enough ahead to skip passes.

        It must be in a later pass, and at least one pass and ``least`` batches away.
        """
        known = self._known
        if known is None or wanted - self.position < max(known.batches, least):
            return False
        return known.number + (wanted - known.start) // known.batches > self.number

    def leap_towards(self, wanted: int) -> None:
        """Skip to the pass of batch ``wanted``, assuming that all passes have the known length."""
        if (known := self._known) is not None:
            later = (wanted - known.start) // known.batches
            self._move_to(known.number + later, known.start + later * known.batches)

    def close(self) -> None:
        """Drop the current pass's iterator, which shuts down a loader's workers."""
        self._batches = None
        self._peeked.clear()

    def release(self) -> None:
        """Close permanently, and drop the references that ``begin`` holds."""
        self.close()
        self._begin = lambda _: ()

    def _fetch(self) -> Any:
        if self._batches is None:
            self._batches = iter(self._begin(self.number))
        return next(self._batches, END)

    def _move_to(self, number: int, start: int) -> None:
        self.close()
        self.number = number
        self.position = start
        self.start = start

    def _note_pass(self) -> None:
        if self._known is not None and self._known.number > self.number:
            return
        self._known = Pass(self.number, self.start, self.position - self.start)
        if self._grant_queue is not None:
            self._grant_queue.last_pass = (self.number, (self.start, self.position))
