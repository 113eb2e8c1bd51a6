"""Which older versions of a fragment garbage collection keeps, for ``export`` and ``fork``.

A fragment's two newest versions are always kept. All fragments keep the same older versions, so
each of these is the whole model as of the end of a sync interval. Once a version is dropped, it
never comes back.
"""

from collections.abc import Sequence

DIGITS = (5, 3, 1)
"""From the newest older version to the oldest: how many leading binary digits may be 1."""


def older_versions(newest: int, keep_every: int | None, *, unit: int = 1) -> Sequence[int]:
    """The versions before ``newest − 1`` that are kept, in order, without the initial one.

    By default, going back from the newest, each is the latest version whose binary number has only
    this many significant ``DIGITS``. In a long run they lie up to 6 %, 3 to 25 %, and 20 to 60 % of
    its length back. All are multiples of ``unit``.
    """
    if keep_every is not None:
        return range(keep_every, newest - 1, keep_every) if keep_every else ()
    kept: list[int] = []
    latest = (newest - 2) // unit
    for digits in DIGITS:
        if latest <= 0:
            break
        spacing = 2 ** max(latest.bit_length() - digits, 0)
        rounded = latest - latest % spacing
        kept.append(rounded * unit)
        latest = rounded - 1
    return sorted(kept)
