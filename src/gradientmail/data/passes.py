"""A stream or a sampler, read pass after pass as one endless row of numbered batches."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from gradientmail.data.assignments import Bookmark
from gradientmail.data.grant_queue import GrantQueue
from gradientmail.data.recognizing import FoundCursor

END = object()
"""Stands between two passes."""


class Pass(NamedTuple):
    """A pass that was read to its end."""

    number: int
    start: int
    """The number of its first batch."""
    batches: int


class Passes:
    """Reads forwards. Once it knows where one pass lies, it can leave out whole passes."""

    def __init__(self, begin: Callable[[int], Iterable[Any]]) -> None:
        """``begin`` gets the number of a pass, and returns its batches."""
        self._begin = begin
        self.number = 0
        """The present pass."""
        self.position = 0
        """The number of the next batch."""
        self.is_used_up = False
        """Whether a pass was empty."""
        self._start = 0
        self._known: Pass | None = None
        self._batches: Iterator[Any] | None = None
        self._peeked = deque[Any]()
        self._grant_queue: GrantQueue | None = None

    def connect(self, cursor: FoundCursor, bookmark: Bookmark, batch_size: int) -> None:
        """Learn of other nodes' passes and tell them of these, if the batch sizes agree."""
        if batch_size == cursor.batch_size:
            self._grant_queue = bookmark.assignments.grant_queue
            bookmark.assignments.last_pass = cursor.last_pass
            self.follow(bookmark)

    def follow(self, bookmark: Bookmark) -> None:
        """Know the pass that the first of the loaders side by side knows, so all leap alike."""
        if bookmark.assignments.last_pass is not None:
            number, (start, stop) = bookmark.assignments.last_pass
            self._known = Pass(number, start, max(stop - start, 1))

    def peek(self) -> Any:
        """Look one batch further into the first pass. ``read`` still returns that batch."""
        self._peeked.append(self._fetch())
        return self._peeked[-1]

    def read(self) -> Any:
        """The next batch, or ``END``. Only the call after an ``END`` begins the next pass."""
        batch = self._peeked.popleft() if self._peeked else self._fetch()
        if batch is not END:
            self.position += 1
        elif self.position == self._start:
            self.is_used_up = True
        else:
            self._note_pass()
            self._move_to(self.number + 1, self.position)
        return batch

    def leap_towards(self, wanted: int, least: int = 0) -> bool:
        """Go to the pass of batch ``wanted``, if that is a pass and ``least`` batches away.

        The passes in between are taken to be as long as the known one. Returns whether it went.
        """
        known = self._known
        if known is None or wanted - self.position < max(known.batches, least):
            return False
        later = (wanted - known.start) // known.batches
        if known.number + later <= self.number:
            return False
        self._move_to(known.number + later, known.start + later * known.batches)
        return True

    def close(self) -> None:
        """Let go of the present pass, and so of a loader's workers."""
        self._batches = None
        self._peeked.clear()

    def _fetch(self) -> Any:
        if self._batches is None:
            self._batches = iter(self._begin(self.number))
        return next(self._batches, END)

    def _move_to(self, number: int, start: int) -> None:
        self.close()
        self.number = number
        self.position = start
        self._start = start

    def _note_pass(self) -> None:
        if self._known is not None and self._known.number > self.number:
            return
        self._known = Pass(self.number, self._start, self.position - self._start)
        if self._grant_queue is not None:
            self._grant_queue.last_pass = (self.number, (self._start, self.position))
