"""Detects whether ssh's flow control, rather than the link, limits a connection."""

import math
from dataclasses import dataclass

WINDOW_BYTES = 2 * 2**20
"""OpenSSH lets a channel have this many bytes in flight. No option changes that."""
FULL_SHARE = 0.6
"""A window counts as full if this share of it arrives per round trip. A channel on an unlimited
link reaches about 0.85."""


@dataclass(slots=True)
class Window:
    """Detects whether a connection's throughput is limited by ssh's flow-control window.

    That is so if nearly a whole window of data arrives per round trip.
    """

    delivered: int = 0
    """The bytes of all answered requests, and of their replies."""
    round_trip: float = math.inf
    """The shortest time in which a request was answered, in seconds."""
    is_full: bool = False

    def record(self, nbytes: int, seconds: float, delivered_before: int) -> None:
        """Count a batch that took ``seconds``, and was sent at ``delivered_before``."""
        self.delivered += nbytes
        self.round_trip = min(self.round_trip, seconds)
        meanwhile = self.delivered - delivered_before
        if meanwhile >= WINDOW_BYTES:  # less data cannot fill the window
            self.is_full = meanwhile * self.round_trip >= FULL_SHARE * WINDOW_BYTES * seconds
