"""Remembers which examples a node's recent steps have trained on, for the run's ledger."""

from collections import defaultdict, deque
from collections.abc import Iterable
from typing import NamedTuple

from gradientmail.exchange.holdings import Goal, Holding, Positions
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
        """Whether the node has found that the job's epochs are not those of its goals."""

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
        return Holding(samples, data, read, self.by_count)
