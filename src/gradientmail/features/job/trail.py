"""Remembers which examples a node's recent steps have trained on, for the run's ledger."""

from collections import defaultdict, deque
from collections.abc import Iterable
from typing import NamedTuple

from gradientmail.events.reporting import inform, logger
from gradientmail.features.job.holdings import CountReason, Goal, Holding, Positions
from gradientmail.utils.spans import Span, Spans, union

MOST_SPANS = 512
"""A snapshot reports at most this many spans of a data set. The others are trained again."""


class Footprint(NamedTuple):
    """Consecutive positions of a data set that one step has trained on."""

    step: int
    cursor: str
    start: int
    stop: int


class Trail:
    """The data positions of a node's steps, until the ledger of every fragment has them.

    The training thread changes it, and the background thread may read it.
    """

    def __init__(self) -> None:
        self.footprints = deque[Footprint]()
        self.positions = 0
        """A running count of the positions that the node has trained on."""
        self.goals: dict[str, Goal] = {}
        """By cursor, the goal of each data set that this node has read for whole epochs."""
        self.by_count = False
        """Whether the node has given up the job's goals. Only ``end_by_count`` sets it."""
        self._count_reason: CountReason | None = None

    def end_by_count(self, reason: CountReason) -> None:
        """Let the job end by its samples for good, and log why. The next snapshot tells the run."""
        if self.by_count or reason is self._count_reason:
            return
        self._count_reason = reason
        if reason is CountReason.NO_EPOCHS:  # there is no goal to give up
            logger.info(reason.sentence())
        else:
            self.by_count = True
            inform(reason.sentence())

    def add(self, step: int, cursor: str, spans: Iterable[Span]) -> None:
        """Record that ``step`` trains on these positions of a data set."""
        for start, stop in spans:
            self.footprints.append(Footprint(step, cursor, start, stop))
            self.positions += stop - start

    def forget(self, step: int) -> None:
        """Forget the steps up to this one."""
        while self.footprints and self.footprints[0].step <= step:
            self.footprints.popleft()

    def spans(self, cursor: str) -> Spans:
        """Return all remembered positions of a data set."""
        return union(
            (one.start, one.stop) for one in tuple(self.footprints) if one.cursor == cursor
        )

    def addition(self, after: int, last: int, samples: int) -> Holding:
        """Return what the steps from ``after`` + 1 to ``last``, of these ``samples``, add."""
        spans = defaultdict[str, list[Span]](list, {cursor: [] for cursor in self.goals})
        read = 0
        for step, cursor, start, stop in tuple(self.footprints):
            if after < step <= last:
                spans[cursor].append((start, stop))
                read += stop - start
        data = tuple(
            Positions(cursor, union(own)[:MOST_SPANS], self.goals.get(cursor))
            for cursor, own in spans.items()
        )
        reason = str(self._count_reason) if self.by_count else ""
        return Holding(samples, data, read, self.by_count, reason)
