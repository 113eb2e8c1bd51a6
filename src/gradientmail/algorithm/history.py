"""Which older versions of a fragment a run keeps, and which a thin run stores whole.

A fragment's two newest versions are always kept. All fragments keep the same older versions, so
each of these is the whole model as of the end of a period. Once a version is dropped, it never
comes back.
"""

from collections.abc import Sequence

MARKS = 16
"""While the run doubles its length, this many versions are marked as candidates."""


def older_versions(newest: int, keep_every: int | None, *, unit: int = 1) -> Sequence[int]:
    """The versions before ``newest − 1`` that are kept, in order, without the initial one.

    By default they are the last mark, a 4th mark before it, and a 16th mark before that. In a long
    run they lie up to 6 %, 3 to 25 %, and 20 to 60 % of its length back. Marks are multiples of
    ``unit``.
    """
    if keep_every is not None:
        return range(keep_every, newest - 1, keep_every) if keep_every else ()
    last = _mark_at(max(newest - 2, 0) // unit)
    middle = (last - 1) // 4 * 4
    marks = ((middle - 1) // 16 * 16, middle, last)
    return [_version_of(mark) * unit for mark in marks if mark > 0]


def _mark_at(version: int) -> int:
    """The number of the last mark at or before ``version``."""
    shift = max(version.bit_length() - MARKS.bit_length(), 0)
    return MARKS * shift + (version >> shift)


def _version_of(mark: int) -> int:
    shift = max(mark // MARKS - 1, 0)
    return (mark - MARKS * shift) << shift


def last_due_whole(version: int, fragment: int, *, fragments: int, full_every: int) -> int:
    """The last version up to ``version`` that is due to be stored whole. Fragments take turns."""
    return version - (version + fragment * full_every // fragments) % full_every
