"""What a node may still spend of a quota that all nodes share. It does no I/O.

A run plans its rounds for a steady part of the quota. The rest is for *bursts*: the requests of
nodes that join or close, for which a user waits. A request waits only if the plan does not hold, as
before the sync interval has adapted, in a run with a fixed one, or beside another user of the
quota.

A node's ``share`` is its expected fraction of the run's requests. Times are in seconds.
"""

import math
from abc import ABC, abstractmethod
from collections import deque
from itertools import takewhile
from typing import override

from gradientmail.mailbox.quota import Quota

PLANNED = 0.75
"""The rounds are planned to use this fraction of a quota."""
TRAINING = 0.9
"""Outside bursts, requests use at most this fraction."""
BURSTS = 0.98
"""Bursts leave the rest to leases, and to the requests that are under way."""
AHEAD = 0.1
"""Without the store's count, training may be this fraction of a quota ahead of an even pace."""
SCARCE = 0.5
"""With the store's count, requests are spaced once it leaves less than this of an even pace."""
SLOWEST = 0.2
"""However little is left of a window, the rounds are planned for this fraction of an even pace."""
EXACTNESS = 1e-6
"""A shorter wait than this is over."""


class Allowance(ABC):
    """Decides how long a node's requests wait, and estimates how many the whole run makes."""

    def __init__(self, quota: Quota) -> None:
        self.quota = quota
        self.used = 0.0
        """The requests of all nodes so far."""

    @abstractmethod
    def rate(self, now: float) -> float:
        """The requests per second that the run's rounds may plan for."""

    @abstractmethod
    def wait(self, now: float, share: float, *, is_burst: bool) -> float:
        """The time until the next request may be made; at most 0 if it may be made now."""

    @abstractmethod
    def spend(self, now: float, share: float, requests: int) -> None:
        """Count this node's requests."""

    @property
    def _even_rate(self) -> float:
        return self.quota.requests / self.quota.seconds


class OwnCount(Allowance):
    """Keeps a node within its share of any window, since it does not know when one begins."""

    def __init__(self, quota: Quota) -> None:
        super().__init__(quota)
        self._history = deque[tuple[float, float]]()
        """The time of each request in the last window, and the value of ``used`` before it."""
        self._paid_at = -math.inf
        """The time by which an even pace would have allowed the requests so far."""

    @override
    def rate(self, now: float) -> float:
        return PLANNED * self._even_rate

    @override
    def wait(self, now: float, share: float, *, is_burst: bool) -> float:
        window = self.quota.seconds
        too_early = self.used + 1 / share - BURSTS * self.quota.requests
        expiring = takewhile(lambda request: request[1] < too_early, self._history)
        for_window = max((at + window - now for at, _ in expiring), default=0.0)
        if is_burst:
            return for_window
        return max(for_window, self._paid_at - window * AHEAD / (TRAINING - AHEAD) - now)

    @override
    def spend(self, now: float, share: float, requests: int) -> None:
        self._history.append((now, self.used))
        while self._history[0][0] < now - self.quota.seconds:
            self._history.popleft()
        self.used += requests / share
        own_rate = share * (TRAINING - AHEAD) * self._even_rate
        self._paid_at = max(self._paid_at, now) + requests / own_rate


class StoresCount(Allowance):
    """Follows what the store says is left of its window, whoever has used the rest."""

    def __init__(self, quota: Quota, now: float) -> None:
        super().__init__(quota)
        self._remaining = quota.remaining or 0
        self._ends = now + quota.seconds_left
        self._turn_at = -math.inf
        """When a request was last allowed."""

    def note(self, quota: Quota, now: float) -> None:
        """Take in the quota of a later answer. Answers may overtake each other."""
        remaining = quota.remaining or 0
        ends = now + quota.seconds_left
        if ends > self._ends + quota.seconds / 2:  # a new window has begun
            self._remaining = quota.requests
            self._ends = ends
        self.used += max(self._remaining - remaining, 0)
        self._remaining = min(self._remaining, remaining)
        self.quota = quota

    @override
    def rate(self, now: float) -> float:
        if now >= self._ends:
            return PLANNED * self._even_rate
        # Half of what the plan leaves over is kept for bursts, and half spent by the window's end.
        spread = self._left_of((PLANNED + TRAINING) / 2) / (self._ends - now)
        return min(max(spread, SLOWEST * self._even_rate), self._even_rate)

    @override
    def wait(self, now: float, share: float, *, is_burst: bool) -> float:
        seconds_left = self._ends - now
        left = self._left_of(BURSTS if is_burst else TRAINING)
        if left <= 0:
            return seconds_left
        if is_burst or left >= SCARCE * self._even_rate * seconds_left:
            return 0.0
        return min(self._turn_at + seconds_left / (share * left) - now, seconds_left)

    @override
    def spend(self, now: float, share: float, requests: int) -> None:
        if self.wait(now, share, is_burst=False) <= EXACTNESS:  # a lease's request jumps the queue
            self._turn_at = now

    def _left_of(self, fraction: float) -> float:
        """The requests that are left until this fraction of the quota is used."""
        return self._remaining - (1 - fraction) * self.quota.requests
