"""Which older versions of a fragment garbage collection keeps, for ``export`` and ``fork``.

A fragment's two newest versions are always kept. All fragments keep the same older versions, so
each of these is the whole model as of the end of a sync interval. Once a version is dropped, it
never comes back.
"""

from collections.abc import Sequence

OLDER_MODELS = 1
"""A new run keeps this many older models to roll back to, unless it has ``keep_every``."""
DIGITS = (5, 3, 1)
"""From the newest older version to the oldest: how many leading binary digits may be 1."""


def older_versions(
    newest: int, keep_every: int | None, *, unit: int = 1, count: int = OLDER_MODELS
) -> Sequence[int]:
    """The versions before ``newest − 1`` that are kept, in order, without the initial one.

    Without ``keep_every``, there are ``count`` of them. A single one is ``unit`` times a power of
    two, so it lies in the second half of the run. With more, going back from the newest, each is
    the latest multiple of ``unit`` whose factor has only so many significant ``DIGITS``.
    """
    if keep_every is not None:
        return range(keep_every, newest - 1, keep_every) if keep_every else ()
    kept: list[int] = []
    latest = (newest - 2) // unit
    for digits in DIGITS[-count:]:
        if latest <= 0:
            break
        spacing = 2 ** max(latest.bit_length() - digits, 0)
        rounded = latest - latest % spacing
        kept.append(rounded * unit)
        latest = rounded - 1
    return sorted(kept)
