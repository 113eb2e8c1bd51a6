"""Estimates how long a round's transfers take, from the uploads of this node's deltas."""

from collections import deque
from collections.abc import Sequence

from gradientmail.node.joining import SLOWEST_UPLOAD
from gradientmail.run import Fragment

UPLOADS = 6
"""Before a commit, a node may upload this many times the bytes of a delta, or more if deltas are
small: two deltas, the parameters, and the outer state."""
SLOW_SECONDS = 100.0
"""An upload of any size may take this many seconds without an outage."""
RECENT = 3
"""``likely`` uses the quickest of this many uploads of a fragment, since an outage may slow one."""


class Transfers:
    """The seconds that the slowest fragment's round may take on this link."""

    def __init__(self, fragments: Sequence[Fragment]) -> None:
        self._fragments = fragments
        self._known: dict[int, tuple[float, float]] = {}
        """By fragment, ``likely`` and ``at_most`` as its last uploads suggest."""
        self._recent = [deque[float](maxlen=RECENT) for _ in fragments]
        self.likely = 0.0
        """The estimate if a commit compresses as well as a delta. A takeover waits for it."""
        self.at_most = 0.0
        """The estimate if a commit does not compress. ``close`` waits for it.

        If a delta compresses to almost nothing, this multiplies the store's latency.
        """

    def begin(self, fragment: int, size: int) -> None:
        """Allow for an upload of ``size`` bytes that begins now, if it is the fragment's first."""
        first = 0.0 if fragment in self._known else size / SLOWEST_UPLOAD
        self._update(first)

    def end(self) -> None:
        """Note that no upload is under way."""
        self._update(0.0)

    def measured(self, fragment: int, size: int, seconds: float, learners: int) -> None:
        """Note that the upload of a delta of ``size`` bytes took ``seconds``."""
        part = self._fragments[fragment]

        def estimate(delta: int) -> float:
            total = max(UPLOADS * delta, 3 * delta + part.theta.nbytes + part.outer.nbytes)
            total += delta * max(learners - 2, 0)  # a closer's downloads
            # An outage lengthens an upload too, so the estimate is capped.
            return min(seconds * total / delta, max(total / SLOWEST_UPLOAD, UPLOADS * SLOW_SECONDS))

        self._recent[fragment].append(estimate(part.delta.nbytes))
        self._known[fragment] = min(self._recent[fragment]), estimate(size)

    def _update(self, least: float) -> None:
        self.likely = max([least, *(likely for likely, _ in self._known.values())])
        self.at_most = max([least, *(at_most for _, at_most in self._known.values())])
