"""Sets of positions in a data set's order, held as ranges (*spans*)."""

from collections.abc import Iterable

type Span = tuple[int, int]
"""The positions from the first number up to the second, which is not among them."""
type Spans = tuple[Span, ...]


def size_of(spans: Iterable[Span]) -> int:
    """The number of positions in ``spans``, which must not overlap."""
    size = 0
    for start, stop in spans:  # each step calls this, and ``sum`` takes twice as long
        size += stop - start
    return size


def split(spans: Spans, count: int) -> tuple[Spans, Spans]:
    """Split ``spans`` into the first ``count`` positions and the rest."""
    first = list[Span]()
    rest = list[Span]()
    for start, stop in spans:
        cut = min(start + max(count, 0), stop)
        if start < cut:
            first.append((start, cut))
        if cut < stop:
            rest.append((cut, stop))
        count -= cut - start
    return tuple(first), tuple(rest)


def union(spans: Iterable[Span]) -> Spans:
    """Return the same positions as sorted spans that neither overlap nor touch."""
    joined = list[Span]()
    for start, stop in sorted(spans):
        if joined and start <= joined[-1][1]:
            joined[-1] = joined[-1][0], max(joined[-1][1], stop)
        elif start < stop:
            joined.append((start, stop))
    return tuple(joined)


def without(spans: Iterable[Span], removed: Iterable[Span]) -> Spans:
    """Return the ``union`` of ``spans``, less the positions in ``removed``."""
    holes = list(reversed(union(removed)))
    rest = list[Span]()
    for first, stop in union(spans):
        start = first
        while holes and holes[-1][0] < stop:
            hole_start, hole_stop = holes[-1]
            if start < hole_start:
                rest.append((start, hole_start))
            start = max(start, hole_stop)
            if hole_stop > stop:  # it may reach into the next span
                break
            holes.pop()
        if start < stop:
            rest.append((start, stop))
    return tuple(rest)


def common(spans: Spans, others: Spans) -> Spans:
    """Return the positions that are in both."""
    return without(spans, without(spans, others))
