"""The batches that a node is dealt, and how far each of its loaders has read them.

Loaders that have one order without us, such as those of inputs and of their targets, read the same
assignments. So they stay pairs whatever the node is dealt.
"""

import itertools
import math
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

from gradientmail.data.grant_queue import GrantQueue, PositionRange
from gradientmail.exchange.cursors import Span

HEAD_START = 64
"""A loader may be so many batches ahead when another begins beside it."""
BY_NUMBER = "by number"
"""The order of loaders that make their own batches, and are only dealt the numbers of those."""


class Assignment(NamedTuple):
    """One batch of a node."""

    batch: Any
    """The batch's number, counted over all passes, or the places of its examples."""
    granted: int
    """The granted positions that it uses up."""


@dataclass(frozen=True, slots=True)
class Pairing:
    """What decides whether two loaders have one order."""

    order: object
    """None if no other loader can have this order."""
    batches: int | None
    """The length of a pass, if it is known."""
    generator: object = None
    """Two loaders that shuffle with the very same generator get different orders from it."""
    is_shuffled: bool = False
    """Whether the numbers of the batches come in any order. A stream cannot follow those."""
    is_stream: bool = False


class Assignments:
    """A loader may read them far ahead. Only ``use`` tells the dealer that a step has one."""

    def __init__(
        self,
        cursor: str,
        grant_queue: GrantQueue | None,
        more: Iterator[Assignment],
        pairing: Pairing,
        on_close: Callable[["Assignments"], None],
    ) -> None:
        self._on_close = on_close
        self.cursor = cursor
        self.grant_queue = grant_queue
        self.pairing = pairing
        self.bookmarks: list[Bookmark] = []
        self.last_pass: tuple[int, Span] | None = None
        """What the cursor knew of the passes when the first loader began."""
        self._more = more
        self._kept = deque[Assignment]()
        self._first_kept = 0
        self._used = 0
        self._granted_ahead = 0

    def admits(self, other: Pairing) -> bool:
        """Whether a loader that begins now has this order, and serves the same first step."""
        own = self.pairing
        if own.order is None or own.order != other.order:
            return False
        if own.generator is not None and own.generator is other.generator:
            return False
        if own.is_shuffled and (other.is_stream or other.batches is None):
            return False
        if self._used > HEAD_START or (
            self.grant_queue is not None and self.grant_queue.has_stepped
        ):
            return False
        return own.batches == other.batches or None in (own.batches, other.batches)

    def at(self, index: int) -> Assignment:
        """The node's batch number ``index``. It may wait for a grant."""
        while index >= self._first_kept + len(self._kept):
            self._kept.append(next(self._more))
            self._granted_ahead += self._kept[-1].granted
        return self._kept[index - self._first_kept]

    def use(self, index: int) -> None:
        """Note that the next step trains on batch ``index``, unless another loader has said so."""
        if index == self._used:
            granted = self.at(index).granted
            self._used += 1
            self._granted_ahead -= granted
            if self.grant_queue is not None:
                self.grant_queue.train_on(granted, self._granted_ahead)
        needed = min(bookmark.used for bookmark in self.bookmarks) - HEAD_START
        while self._first_kept < needed:
            self._kept.popleft()
            self._first_kept += 1

    def close(self) -> None:
        """Give the unused positions back."""
        self._on_close(self)
        if self.grant_queue is not None:
            self.grant_queue.is_released = True


class Bookmark:
    """One loader's place in the assignments."""

    def __init__(self, assignments: Assignments) -> None:
        self.assignments = assignments
        self.number = len(assignments.bookmarks)
        """0 for the loader whose data the cursor describes, and more for those beside it."""
        self.used = 0
        self._drawn = 0
        assignments.bookmarks.append(self)

    def upcoming(self) -> Iterator[Any]:
        """The batches from the first unused one on. Only the newest such iterator may be used."""
        for index in itertools.count(self.used):
            batch = self.assignments.at(index).batch
            self._drawn = index + 1
            yield batch

    def advance(self) -> None:
        """Note that the next step trains on the next batch, if the loader has drawn one."""
        if self.used < self._drawn:
            self.used += 1
            self.assignments.use(self.used - 1)

    def close(self) -> None:
        """Leave. The last loader to do so gives the unused positions back."""
        assignments = self.assignments
        assignments.bookmarks.remove(self)
        if not assignments.bookmarks:
            assignments.close()


def numbered(
    pieces: Iterator[PositionRange],
    size: int,
    length: int | None = None,
    batches: int | None = None,
) -> Iterator[Assignment]:
    """The numbers of the batches whose first position is in ``pieces``.

    A batch has ``size`` positions. A pass has ``length``, so its last batch may be short. Only the
    first ``batches`` of each pass are read and numbered.
    """
    length = length or size
    batches = batches or math.ceil(length / size)
    granted = 0
    for piece in pieces:
        position = piece.start
        while position < piece.stop:
            pass_number, place = divmod(position, length)
            number, offset = divmod(place, size)
            count = min(size - offset, length - place, piece.stop - position)
            position += count
            if piece.is_granted:
                granted += count
            if offset == 0 and number < batches:
                yield Assignment(pass_number * batches + number, granted)
                granted = 0
