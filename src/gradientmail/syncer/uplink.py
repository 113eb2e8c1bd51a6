"""Measures how much a node's link carries."""

from collections import deque
from collections.abc import Callable, Generator
from contextlib import contextmanager

UPLOADS = 16
"""The rate is that of the last so many uploads."""


class Uplink:
    """Bytes ÷ the time during which any upload ran. Used on the loop's thread.

    Uploads that share the link thus do not make it seem slower, so the closer's rate can be
    compared with a follower's.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._running, self._since, self._busy = 0, 0.0, 0.0
        self._totals = deque([(0, 0.0)], maxlen=UPLOADS + 1)
        """The bytes and the busy seconds so far, at the end of each upload."""

    @property
    def rate(self) -> float | None:
        """Bytes a second; None before the first upload."""
        (first, began), (last, ended) = self._totals[0], self._totals[-1]
        return (last - first) / max(ended - began, 1e-6) if last else None

    @contextmanager
    def sending(self, nbytes: int) -> Generator[None]:
        """Time one upload."""
        self._count(+1)
        try:
            yield
        finally:
            self._count(-1)
        self._totals.append((self._totals[-1][0] + nbytes, self._busy))

    def _count(self, change: int) -> None:
        now = self._now()
        self._busy += now - self._since if self._running else 0.0
        self._running, self._since = self._running + change, now
