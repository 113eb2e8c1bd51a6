"""Arithmetic on ranges of data positions (*spans*), and claiming or returning them in a cursor."""

from dataclasses import replace

from gradientmail.exchange.cursors import Cursor, Span, Spans

MOST_RETURNED = 256
"""A cursor keeps at most this many returned spans. Streams leave spans that nobody reclaims."""


def size_of(spans: Spans) -> int:
    """The number of positions in ``spans``."""
    return sum(stop - start for start, stop in spans)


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


def with_returned(cursor: Cursor, spans: Spans) -> Cursor:
    """Return ``cursor`` with ``spans`` free to be claimed again."""
    joined = list[Span]()
    for start, stop in sorted(cursor.returned + spans):
        if joined and start <= joined[-1][1]:
            joined[-1] = joined[-1][0], max(joined[-1][1], stop)
        else:
            joined.append((start, stop))
    return replace(cursor, returned=tuple(joined[-MOST_RETURNED:]))


def claim(cursor: Cursor, count: int, least: int) -> tuple[Spans, Cursor]:
    """Claim the lowest ``count`` free positions from ``least`` on; return them and the cursor."""
    below = sum(max(min(stop, least) - start, 0) for start, stop in cursor.returned)
    behind, ahead = split(cursor.returned, below)
    claimed, ahead = split(ahead, count)
    end = cursor.end
    lacking = count - size_of(claimed)
    if lacking:
        end = max(end, least) + lacking
        claimed += ((end - lacking, end),)
    left_out = ((cursor.end, least),) if lacking and least > cursor.end else ()
    return claimed, replace(cursor, end=end, returned=behind + ahead + left_out)
