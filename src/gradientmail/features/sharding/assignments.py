"""The batches that data sharding assigns to a node, and how far each loader has read them.

Loaders that are read in lockstep, such as zipped inputs and targets, are *paired*: they share one
sequence of assignments, so that their batches still match.
"""

import itertools
import math
import threading
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

from gradientmail.events import Callback, LoopCaution
from gradientmail.features.sharding.grant_queue import GrantQueue, PositionRange
from gradientmail.features.sharding.pairs import Pairing, has_drifted, is_mixture
from gradientmail.features.sharding.recognizer import FoundCursor
from gradientmail.utils.spans import Span, Spans, size_of


class Assignment(NamedTuple):
    """One batch that data sharding assigns to this node: which one it is, and not its data."""

    batch: Any
    """The batch's number, counted over all passes, or the indices of its examples."""
    spans: Spans = ()
    """The positions that count as trained with it."""


class StepCounter(NamedTuple):
    """The step counter of a node's training loop, and the id of the thread that runs it."""

    count: Callable[[], int]
    thread: int


@dataclass(slots=True)
class Rival:
    """Another loader with the same order, whose batches cannot be kept matched with this one's.

    If the two turn out to be read in lockstep, ``error`` is raised or logged.
    """

    assignments: "Assignments"
    error: str
    has_one_length: bool
    warn: Callback | None
    """Gets the error as a warning if the loaders are probably unrelated; None raises it."""
    was_level: bool = False
    """Whether both were drawn equally often in their first step."""


class Assignments:
    """The sequence of batches that data sharding assigns to one loader of this node.

    Loaders that are read in lockstep with it (*paired*), such as zipped inputs and targets, share
    the sequence. Each has a ``Bookmark`` in it, and may prefetch.
    """

    def __init__(
        self,
        cursor: FoundCursor,
        grant_queue: GrantQueue | None,
        more: Iterator[Assignment],
        pairing: Pairing,
        steps: StepCounter,
    ) -> None:
        """Only the first rank has a ``grant_queue``."""
        self.cursor = cursor
        self.grant_queue = grant_queue
        self.pairing = pairing
        self.bookmarks: list[Bookmark] = []
        self.first = Bookmark(self, number=0, pairing=pairing)
        """The bookmark of the first loader, whose data the cursor describes."""
        self.asked = 0
        """How many other loaders started in the first loader's step, and may pair with it."""
        self.apart = dict(cursor.apart)
        """Maps the number of each loader that is unpaired from the first to its group's."""
        self.groups: dict[int, Assignments] = {}
        """The separate assignments that each of those groups reads."""
        self._more = more
        self.steps = steps
        self._first_step = steps.count()
        self._sorted_at = 0
        self._drawing_steps = 0
        """The number of past steps in which any of the loaders was drawn."""
        self._has_lost_stream = False
        """Whether a sequential loader was unpaired although the loop drew from it regularly."""
        self._kept = deque[Assignment]()
        self._first_kept = 0
        self._granted_ahead = 0

    @property
    def age(self) -> int:
        """The number of steps that the node has taken since the first loader started."""
        return self.steps.count() - self._first_step

    @property
    def is_in_first_step(self) -> bool:
        """Whether the first loader is still in its first step, so that others can pair with it."""
        return bool(self.bookmarks) and self.age == 0

    @property
    def may_need_order(self) -> bool:
        """Whether a loader that can only be read sequentially is paired, or may still pair."""
        has_one = any(bookmark.pairing.is_forward_only for bookmark in self.bookmarks)
        return has_one or self._has_lost_stream or self.is_in_first_step

    def at(self, index: int) -> Assignment:
        """Return the node's batch number ``index``, waiting for a grant if necessary."""
        while index >= self._first_kept + len(self._kept):
            self._kept.append(next(self._more))
            self._granted_ahead += size_of(self._kept[-1].spans)
        return self._kept[index - self._first_kept]

    def use(self, index: int) -> None:
        """Tell the coordinator that the next step trains on the first loader's batch ``index``."""
        spans = self.at(index).spans
        self._granted_ahead -= size_of(spans)
        if self.grant_queue is not None:
            self.grant_queue.train_on(spans, self._granted_ahead)
        needed = 0 if self.is_in_first_step else min(bookmark.used for bookmark in self.bookmarks)
        while self._first_kept < needed:
            self._kept.popleft()
            self._first_kept += 1

    def sort_out(self) -> None:
        """Unpair the loaders that no longer keep pace with the first. Runs once per step."""
        if len(self.bookmarks) == 1 and self.bookmarks[0] is self.first:
            return
        last_step = self._sorted_at
        self._sorted_at = self.age
        if last_step == self._sorted_at:
            return
        self._drawing_steps += 1
        groups: dict[int, int] = {}  # loaders that leave with equal counts may be pairs still
        for bookmark in self.bookmarks.copy():
            behind, ahead = sorted((bookmark, self.first), key=lambda each: each.used)
            lead = ahead.used - behind.used
            is_in_step = bookmark.drawn_in_step == self.first.drawn_in_step == last_step
            is_left_out = ahead.drawn_in_step == last_step and behind.used < self._drawing_steps
            is_exact = is_in_step or is_left_out
            earlier_draws = bookmark.step_draws
            bookmark.count_draws()
            is_mixed = is_in_step and is_mixture(earlier_draws, bookmark.step_draws)
            if bookmark.first_lead is None:
                bookmark.first_lead = lead
            elif is_mixed or has_drifted(lead, bookmark.first_lead, is_exact=is_exact):
                self.apart[bookmark.number] = groups.setdefault(bookmark.used, bookmark.number)
                self._has_lost_stream |= bookmark.pairing.is_forward_only and not is_left_out
                bookmark.close()
        if groups and self.grant_queue is not None and self.first.is_open:
            self.grant_queue.apart = self.apart.copy()


class Bookmark:
    """How far one loader has read the batches that are assigned to it (``Assignments``)."""

    def __init__(self, assignments: Assignments, number: int, pairing: Pairing) -> None:
        self.assignments = assignments
        self.pairing = pairing
        self.number = number
        """0 for the first loader. The others count from 1, in the order in which they began."""
        self.used = 0
        self.first_lead: int | None = None
        """How many batches it was ahead of or behind the first loader after their first step."""
        self.drawn_in_step: int | None = None
        """The ``age`` of the assignments at its last draw; None if another thread has drawn."""
        self.step_draws = (0, 0)
        """How often this loader and the first were drawn in the last step."""
        self._counted = (0, 0)
        self.rivals: list[Rival] = []
        self._drawn = 0
        assignments.bookmarks.append(self)

    @property
    def is_open(self) -> bool:
        """False once the loader is closed, or no longer paired with the first loader."""
        return self in self.assignments.bookmarks

    def count_draws(self) -> None:
        """Update ``step_draws`` after a step."""
        own, first = self._counted
        self._counted = self.used, self.assignments.first.used
        self.step_draws = self.used - own, self.assignments.first.used - first

    def upcoming(self) -> Iterator[Any]:
        """Yield the batches from the first unused one on. Only the latest iterator is valid."""
        for index in itertools.count(self.used):
            batch = self.assignments.at(index).batch
            self._drawn = index + 1
            yield batch

    def advance(self) -> None:
        """Record that the next step trains on the next batch, if the loader has drawn one.

        Raises ``ValueError`` if the loader turns out to be read in lockstep with a ``Rival``.
        """
        assignments = self.assignments
        if self.used < self._drawn:
            self.used += 1
            is_training_thread = threading.get_ident() == assignments.steps.thread
            self.drawn_in_step = assignments.age if is_training_thread else None
            if self is assignments.first:
                assignments.use(self.used - 1)
        self.rivals = [rival for rival in self.rivals if rival.assignments.age < 2]
        for rival in self.rivals:
            is_level = rival.assignments.first.used == self.used
            if rival.assignments.age == 0 and not rival.has_one_length:
                rival.was_level = is_level  # a mixture may draw more in this step
            elif is_level and (rival.has_one_length or rival.was_level):
                if rival.warn is None:
                    raise ValueError(rival.error)
                advice = "You can ignore this if the loaders are unrelated"
                rival.warn(LoopCaution(subject="paired loaders", detail=rival.error, advice=advice))
                rival.was_level = False

    def close(self) -> None:
        """Stop reading. When the last bookmark closes, the unused positions are returned."""
        assignments = self.assignments
        if self.is_open:
            assignments.bookmarks.remove(self)
        if not assignments.bookmarks and assignments.grant_queue is not None:
            assignments.grant_queue.is_released = True


def numbered_as(
    cursor: FoundCursor, size: int, batches: int | None, pieces: Iterator[PositionRange]
) -> Iterator[Assignment]:
    """Like ``numbered``, for a stream or a sampler whose batches cannot be cut anew.

    Its passes begin where those of the cursor's creator do, whose last batch has another size.
    """
    if size != cursor.batch_size and batches and cursor.pass_positions:
        return numbered(pieces, size, cursor.pass_positions, batches, may_overlap=True)
    return numbered(pieces, size, may_overlap=True)


def numbered(
    pieces: Iterator[PositionRange],
    size: int,
    length: int | None = None,
    batches: int | None = None,
    *,
    may_overlap: bool = False,
) -> Iterator[Assignment]:
    """Yield an assignment for each batch whose first position is in ``pieces``.

    A batch has ``size`` positions and a pass has ``length``, so a pass's last batch may be short.
    Only the first ``batches`` batches of each pass are read and numbered, and the last of them
    stands for the rest of its pass. Positions of another node's batch count with the next one.

    If nodes cut their batches in different places, those of two nodes ``may_overlap``. A batch is
    then read by each node that has any of its positions.
    """
    length = length or size
    batches = batches or math.ceil(length / size)
    skipped = list[Span]()
    previous = 0, 0
    for piece in pieces:
        position = piece.start
        while position < piece.stop:
            pass_number, place = divmod(position, length)
            number = min(place // size, batches - 1)
            start = pass_number * length + number * size
            stop = (pass_number + 1) * length if number == batches - 1 else start + size
            if position == start or (may_overlap and previous != (start, stop)):
                previous = start, stop
                own = [previous] if piece.is_counted else []
                yield Assignment(pass_number * batches + number, (*skipped, *own))
                skipped.clear()
            elif piece.is_counted and previous != (start, stop):
                skipped.append((position, min(stop, piece.stop)))
            position = stop
