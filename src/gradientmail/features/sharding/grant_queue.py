"""Passes the granted ranges of a data set between the background thread and the training thread.

Each field has one writer, and the queues change only by atomic operations. There is no lock,
because Ctrl-C or a signal handler could leave it held. A position moves from ``waiting`` to
``taken``, and from there to the node's ``Trail``. It enters each before it leaves the one before,
so a thread that reads them in this order misses none.
"""

import queue
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from random import Random
from typing import NamedTuple, Self

from gradientmail.features.job.holdings import Goal
from gradientmail.features.job.state import JobState
from gradientmail.features.sharding.order import POSITIONS, random_epoch
from gradientmail.features.sharding.store_wait import StoreWait
from gradientmail.utils.spans import Span, Spans, size_of, split, union, without

TIMEOUT_SECONDS = 5.0
"""Once per outage, a node without positions waits this long before it chooses some itself."""
FEW_BATCHES = 4
"""The number of batches in the first grant, and in each range read without a grant."""


@dataclass(frozen=True, slots=True)
class GrantSource:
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
    job_positions: int = 0
    """The positions in all of the job's epochs, if it trains on whole epochs of this data."""
    given_name: str = ""
    """The name that the script has given the data, if any."""
    epoch: int | None = None
    """As in ``ShardOptions``. A new cursor then begins with the pass of that number."""
    pass_positions: int = 0
    """The positions in one pass, shuffled or not. It is needed only with ``epoch``."""


class PositionRange(NamedTuple):
    """A range of positions in the shared data order, for this node to read."""

    start: int
    stop: int
    is_counted: bool
    """False for a range at random, which the ledger ignores, as in an outage of an endless run."""


class Bounds(NamedTuple):
    """What a node knows of a job whose cursor has an end, as of its last claim."""

    span: Span
    """The job's positions."""
    spare: Spans
    """Those to read in an outage: the free ones, and then those that other nodes hold."""
    is_all_given: bool
    """Whether none is free."""


class GrantQueue:
    """Passes one loader's data grants from the background thread to the training thread.

    In the other direction, it tells the ``ShardCoordinator`` how far the loader has read. It is the
    learner's ``Supply`` of that data.
    """

    def __init__(
        self,
        source: GrantSource,
        job: JobState,
        random: Random,
        wake: Callable[[], None],
        store_wait: StoreWait,
    ) -> None:
        self.source = source
        self.cursor = source.name
        self._job = job
        self._counts = job.counts
        self._random = random
        self._wake = wake
        self._store_wait = store_wait

        # From the training thread
        self.taken: Spans = ()
        """The positions that the loader has been given, and that no step has trained on yet."""
        self.trained = 0
        """The number of positions in the batches that the training loop has received."""
        self.stepped = 0
        """The number of those in the steps that are known to be complete."""
        self.samples_per_position: float | None = None
        """The samples that a position counts as, if that has been the same in all steps."""
        self.is_forward_only = source.is_stream
        self.last_pass: tuple[int, Span] | None = None
        """The number and batch range of the latest pass that was read to its end."""
        self.equal_passes = False
        self.apart: dict[int, int] = {}
        """The unpaired loaders. Stored in the next cursor record, like the two fields above."""
        self.drawn = 0
        """The number of granted positions that the loader has requested, including prefetch."""
        self.reached = source.reached
        """The end of the last range that the training thread has taken."""
        self.is_released = False
        self.take_overs = deque[int]()
        """The arguments of the calls of ``take_over`` that the coordinator has yet to serve."""
        self._step = self._counts.step
        self._first_tokens = self._counts.tokens
        self._last_batch: Spans = ()
        self._granted = 0
        self._spared: Spans = ()
        """The positions that the node has read without a grant, and may get one for later."""
        self._is_alone = False
        self._former_bounds: Bounds | None = None
        """What an earlier loader of this data has left. It stands in for ``bounds``."""
        self._former_stop = 0
        """The end of that loader's last batch."""

        # From the coordinator
        self.waiting = deque[Span]()
        """The granted spans that the loader has not taken yet."""
        self.bell = queue.SimpleQueue[None]()
        """Signals that the store responds, even if it has granted nothing."""
        self.refill_at = 0
        """The coordinator claims more once ``drawn`` reaches this value."""
        self.readers = 1
        """The number of loaders, on all nodes, that read this data."""
        self.goal: Goal | None = None
        self.bounds: Bounds | None = None
        self.has_failed = False
        self.knows_job = not source.job_positions
        """Whether the node knows which positions belong to the job, or the job is not by epochs.

        Until then it reads nothing, since the ledger could not count that.
        """

    def follow(self, former: Self) -> None:
        """Take over what an earlier loader of the same data knows, for use in an outage."""
        self.goal = former.goal
        self.knows_job |= former.knows_job
        self._former_stop = max((stop for _, stop in former._last_batch), default=0)
        if bounds := former.bounds or former._former_bounds:
            spare = (*former.taken, *former.waiting.copy(), *former._unread(bounds))
            self._former_bounds = Bounds(bounds.span, spare, is_all_given=False)

    def pieces(self, max_wait: float) -> Iterator[PositionRange]:
        """Yield ranges of positions forever.

        If no grant arrives for ``max_wait`` seconds and the node ``knows_job``, yield ranges of its
        own choice until one does. At the job's end, yield repeats, since a loader prefetches and
        fills its batches.
        """
        endless: Iterator[PositionRange] | None = None
        is_outage = False
        while not self._is_alone:
            span = self._next_grant(0 if is_outage else max_wait)
            if self._is_alone:
                break
            is_outage = span is None and not self._is_all_given
            bounds = self.bounds or self._former_bounds
            if span is not None:
                endless = None
                piece = PositionRange(*span, is_counted=True)
            elif bounds is None:
                endless = endless or self._at_random()
                piece = next(endless)
            else:
                piece = PositionRange(*self._without_grant(bounds), is_counted=True)
            self.reached = piece.stop
            yield piece
        yield PositionRange(self.reached, POSITIONS, is_counted=False)

    def go_alone(self) -> None:
        """Stop claiming. After the current range, the node reads every position."""
        self._is_alone = True
        self.is_released = True

    @property
    def _is_all_given(self) -> bool:
        bounds = self.bounds
        return bounds is not None and bounds.is_all_given

    def _next_grant(self, max_wait: float) -> Span | None:
        """Take the next granted span. None if the store is silent, or has nothing to give."""
        with suppress(queue.Empty):
            while True:
                is_all_given = self._is_all_given  # it is set after the last grant
                while self.waiting:
                    if (span := self._take_waiting()) is not None:
                        return span
                self._draw(self._granted)
                if is_all_given or self._is_alone:
                    return None
                is_needed = not self.knows_job
                patience = 0 if self.has_failed else max_wait
                self._store_wait.get(self.bell, patience, is_needed=is_needed)
        return None

    def _take_waiting(self) -> Span | None:
        """Take the first waiting span, or its first part that was not read in an outage."""
        whole = self.waiting[0]
        parts = without([whole], self._spared)
        self.taken = without(self.taken + parts[:1], self._last_batch)
        if len(parts) > 1:
            self.waiting[0] = parts[1][0], whole[1]
            self._granted += parts[1][0] - whole[0]
        else:
            self._granted += size_of([self.waiting.popleft()])
        return parts[0] if parts else None

    def _without_grant(self, bounds: Bounds) -> Span:
        """Choose a few batches of the job that this node has not read, or else any of them."""
        per_batch = self.source.per_batch
        spare = () if bounds.is_all_given else self._unread(bounds)
        spans = spare or (bounds.span,)
        if not spare:
            skipped = per_batch * self._random.randrange(max(size_of(spans) // per_batch, 1))
            spans = split(spans, skipped)[1]
        span = split(spans, (FEW_BATCHES if spare else 1) * per_batch)[0][0]
        if spare:
            self._spared = union((*self._spared, span))
            self.taken = union((*self.taken, span))
        return span

    def _unread(self, bounds: Bounds) -> Spans:
        return tuple(part for span in bounds.spare for part in without([span], self._spared))

    def _at_random(self) -> Iterator[PositionRange]:
        """Yield random ranges that other nodes in the same outage are unlikely to choose.

        They count only towards the goal of a stream, for which any positions will do.
        """
        length = self.source.length
        size = FEW_BATCHES * self.source.per_batch
        start = max(self.reached, self._former_stop)
        if length is not None:
            start = random_epoch(length, self._random) + self._random.randrange(length)
        while True:
            if length is None:
                start += size * self._random.randrange(2 * self.readers - 1)
            is_counted = self.goal is not None and self.goal.is_stream
            yield PositionRange(start, start + size, is_counted)
            start += size

    def train_on(self, spans: Spans, ahead: int) -> None:
        """Record that the next step trains on these positions.

        ``ahead`` is the number of positions that the loader has prefetched beyond those.
        """
        counts = self._counts
        step = counts.step + 1
        if step > self._step:
            self._step = step
            self._note_complete_steps()
        if self.goal is not None:
            counts.trail.goals[self.cursor] = self.goal
        counts.trail.add(step, self.cursor, spans)
        self.taken = without(self.taken, spans)
        self._last_batch = spans or self._last_batch
        self.trained += size_of(spans)
        self._draw(min(self.trained + ahead, self._granted))
        if self.is_used_up:
            self._job.shared.news = True  # so that the step looks at that

    def _note_complete_steps(self) -> None:
        is_first = not self.stepped
        self.stepped = self.trained
        ratio = (self._counts.tokens - self._first_tokens) / self.stepped if self.stepped else None
        self.samples_per_position = (
            ratio if is_first or ratio == self.samples_per_position else None
        )

    def _draw(self, drawn: int) -> None:
        before = self.drawn
        self.drawn = max(self.drawn, drawn)
        if before < self.refill_at <= drawn:
            self._wake()

    # As the learner's ``Supply``

    @property
    def is_used_up(self) -> bool:
        """Whether the node has trained on all its positions, and the cursor has none free."""
        bounds = self.bounds
        if bounds is None or self.taken or self.is_released:
            return False
        if without(tuple(self.waiting), self._last_batch + self._spared):
            return False
        return bounds.is_all_given or bool(self._spared and not self._unread(bounds))

    def take_over(self, silent_since: int) -> None:
        """Ask for the positions of nodes that are in no round after ``silent_since``."""
        self._spared = ()
        self.take_overs.append(silent_since)
        self._wake()
