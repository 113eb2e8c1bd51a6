"""The rules by which a cursor hands out positions, and takes them back. Pure functions."""

import math
from collections.abc import Collection
from dataclasses import replace

from gradientmail.features.sharding.cursors import Cursor, Grant
from gradientmail.features.sharding.order import POSITIONS
from gradientmail.utils.spans import Spans, size_of, split, union, without

UNBOUNDED = 4 * POSITIONS


def granted(grants: Collection[Grant]) -> Spans:
    """Return the positions in any of the ``grants``."""
    return union(span for grant in grants for span in grant.spans)


def free(cursor: Cursor, done: Spans) -> Spans:
    """Return the positions that a node may claim, given those that are ``done``."""
    stop = UNBOUNDED if cursor.stop is None else cursor.stop
    candidates = (*cursor.returned, (cursor.end, UNBOUNDED))
    return without(candidates, (*done, *granted(cursor.grants), (stop, UNBOUNDED)))


def claim(
    cursor: Cursor, count: int, least: int, done: Spans, lost: Spans = ()
) -> tuple[Spans, Cursor]:
    """Claim the lowest ``count`` free positions from ``least`` on; return them and the cursor.

    Those that the node has just ``lost`` are left to others if possible: it may lose them again.
    """
    candidates = without(free(cursor, done), [(0, least)])
    claimed, _ = split(without(candidates, lost) or candidates, count)
    end = max(cursor.end, *(stop for _, stop in claimed), 0)
    return claimed, replace(cursor, end=end).freeing(((cursor.end, end),), claimed + done)


def stop_by_count(cursor: Cursor, held: Spans, positions: float) -> int:
    """Return where a job ends that needs this many more ``positions`` than those ``held``."""
    lacking = without(free(replace(cursor, stop=None), ()) + granted(cursor.grants), held)
    needed, _ = split(lacking, max(math.ceil(positions - 1e-6), 1))
    return needed[-1][1]


def relieve(cursor: Cursor, trained: Spans, least: int) -> Cursor:
    """Free half of the longest rest that is not ``trained`` in a grant, if it exceeds ``least``."""
    rests = [(without(grant.spans, trained), grant) for grant in cursor.grants]
    rest, longest = max(rests, key=lambda pair: size_of(pair[0]), default=((), None))
    if longest is None or size_of(rest) <= least:
        return cursor
    _, tail = split(rest, size_of(rest) // 2)
    shorter = replace(longest, spans=without(longest.spans, tail))
    grants = tuple(shorter if grant is longest else grant for grant in cursor.grants)
    return replace(cursor, grants=grants).freeing(tail, ())
