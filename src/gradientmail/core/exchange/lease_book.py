"""One observer's view of all leases: which nodes are alive, and which have long been silent.

No wall clock is compared: an observer notes on its own clock when it last saw a node's newest
heartbeat (``beat``) change.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass

from gradientmail.core.exchange import layout

KEPT_TIMEOUTS = 20
KEPT_SECONDS = 3600.0


def kept_seconds(timeout: float) -> float:
    """Seconds for which a lease must be seen unchanged before it may be garbage-collected."""
    return max(KEPT_TIMEOUTS * timeout, KEPT_SECONDS)


@dataclass(slots=True)
class _SeenBeat:
    """A node's newest heartbeat, and when it was first seen."""

    beat: int
    since: float
    timeout: float | None = None
    """How long the heartbeat keeps its lease live; None until ``LeaseBook.allow`` has set that."""


class LeaseBook:
    """Tracks which nodes are alive, from successive listings of their heartbeats. It does no I/O.

    A node may renew less often than the observer expects. So a lease that has outlived the
    observer's timeout is only *overdue*, and stays live until ``allow`` has set its own timeout.
    """

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        self._beats: list[tuple[str, int]] = []
        self._seen: dict[str, _SeenBeat] = {}
        self._now = math.inf
        """The time of the last listing."""
        self.longest_timeout = timeout
        """The longest timeout that any lease has had."""

    def observe(self, keys: Iterable[str], now: float) -> None:
        """Record a listing of ``leases/``, made at ``now``.

        After an outage or a pause of this process, every heartbeat seems old. So at most half a
        timeout of the time between two listings counts against a lease.
        """
        unobserved_seconds = max(now - self._now - self._timeout / 2, 0.0)
        self._now = now
        self._beats = sorted(layout.beats_among(keys))
        before = self._seen
        self._seen = {}
        for learner, beat in dict(self._beats).items():
            seen = before.get(learner)
            if seen is not None and seen.beat == beat:
                seen.since += unobserved_seconds
            else:
                seen = _SeenBeat(beat, now)
            self._seen[learner] = seen

    def overdue(self) -> dict[str, int]:
        """Return each overdue lease's node and newest heartbeat. The caller must ``allow`` it."""
        return {
            learner: seen.beat
            for learner, seen in self._seen.items()
            if seen.timeout is None and self._now > seen.since + self._timeout
        }

    def allow(self, learner: str, beat: int, seconds: float) -> None:
        """Give a heartbeat a timeout of ``seconds``: at least the observer's, at most an hour."""
        seen = self._seen.get(learner)
        if seen is not None and seen.beat == beat:
            seen.timeout = max(self._timeout, min(seconds, KEPT_SECONDS))
            self.longest_timeout = max(self.longest_timeout, seen.timeout)

    def live(self) -> dict[str, float]:
        """The live nodes, each with the time at which its lease may expire."""
        return {
            learner: seen.since + (seen.timeout or self._timeout)
            for learner, seen in self._seen.items()
            if seen.timeout is None or self._now <= seen.since + seen.timeout
        }

    def newest_beat(self, learner: str) -> int | None:
        """The number of a node's newest heartbeat; None if it has no lease, live or stale."""
        return self._seen[learner].beat if learner in self._seen else None

    def silent(self, seconds: float) -> list[str]:
        """The keys of all heartbeats of the nodes whose leases have not changed for ``seconds``."""
        silent = {
            learner for learner, seen in self._seen.items() if self._now - seen.since > seconds
        }
        return [
            layout.beat_key(learner, number) for learner, number in self._beats if learner in silent
        ]
