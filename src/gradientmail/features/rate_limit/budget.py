"""A node's part in the run's budget of requests, and the length of a round that fits into it.

The budget is the user's ``max_requests_per_minute``, or else the store's quotas.
"""

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from gradientmail.core.learner.shared_state import Outgoing
from gradientmail.events import Callback, QuotaFound
from gradientmail.features.rate_limit.allowance import Allowance, OwnCount, StoresCount
from gradientmail.mailbox.quota import Quota
from gradientmail.utils.clock import Clock

AGGREGATOR_WEIGHT = 2.0
"""The aggregator makes about this many times the requests of another node.

It errs low, since a late aggregator delays a round, whereas another node would miss it.
"""
GUESSED_REQUESTS = 4.0
"""Until a round is measured, it is taken to cost this many requests for each node."""
FEWEST_ROUNDS = 6
"""The cost of a round is the mean of two sync intervals, and of at least this many rounds."""


@dataclass(slots=True, eq=False)
class RequestState:
    """What the rest of a node shares with its budget. Either thread may use it."""

    is_training: bool = False
    """Whether the node has joined, and has not begun to close."""
    is_flushing: bool = False
    """Whether its last snapshot was a final one. At a job's end, that comes before closing."""
    least_round: float = 0.0
    """The seconds that a round must last for the run to stay within the budget."""
    waiting: int = 0
    """The number of requests that wait for the budget now."""

    @property
    def is_burst(self) -> bool:
        """Whether a user waits for the node's requests, so that they are not spread out."""
        return self.is_flushing or not self.is_training

    def note_snapshot(self, outgoing: Outgoing) -> None:
        """Note whether the node flushes, as its newest snapshot shows."""
        self.is_flushing = outgoing.final


class RequestBudget:
    """Says how long each of a node's requests waits. Used on the background thread."""

    def __init__(
        self,
        state: RequestState,
        clock: Clock,
        emit: Callback,
        *,
        per_minute: int | None,
        find_quota: Callable[[bool], Quota | None],
    ) -> None:
        """``per_minute`` is for all requests of all nodes, and replaces the store's quotas."""
        self.state = state
        self._clock = clock
        self._emit = emit
        self._find_quota = find_quota
        self._given = None if per_minute is None else OwnCount(Quota(per_minute, seconds=60))
        self._of_store: dict[bool, Allowance] = {}
        """For reads (True), and for other requests."""
        self._usage: dict[Allowance, deque[tuple[int, float]]] = {}
        """The number of each recent round, with the requests that were used before it."""
        self._nodes = 2
        self._is_aggregator = False
        self._aggregated_in = -math.inf

    def wait(self, *, is_read: bool) -> float:
        """The seconds until the next such request may be made; at most 0 if it may be made now."""
        allowance = self._allowance(is_read)
        if allowance is None:
            return 0.0
        return allowance.wait(self._clock.now(), self._share, is_burst=self.state.is_burst)

    def spend(self, requests: int, *, is_read: bool) -> None:
        """Count requests, and take in what the store has said of their quota."""
        allowance = self._allowance(is_read)
        if allowance is not None and requests:
            allowance.spend(self._clock.now(), self._share, requests)

    def follow_run(
        self, *, nodes: int, is_aggregator: bool, next_round: int, fragments: int
    ) -> None:
        """Update this node's share, and ``least_round`` by what the recent rounds have cost."""
        self._nodes = max(nodes, 1)
        if is_aggregator:
            self._aggregated_in = next_round
        self._is_aggregator = next_round <= self._aggregated_in + 1  # also between two rounds
        allowances = self._of_store.values() if self._given is None else [self._given]
        most = max(2 * fragments, FEWEST_ROUNDS) + 1
        seconds = [0.0]
        for allowance in allowances:
            usage = self._usage.setdefault(allowance, deque(maxlen=most))
            if next_round and (not usage or usage[-1][0] != next_round):
                usage.append((next_round, allowance.used))
            per_round = GUESSED_REQUESTS * self._nodes
            if len(usage) > 1:
                (first, used_then), (last, used_now) = usage[0], usage[-1]
                per_round = (used_now - used_then) / (last - first)
            seconds.append(per_round / allowance.rate(self._clock.now()))
        self.state.least_round = max(seconds)

    @property
    def _share(self) -> float:
        own = AGGREGATOR_WEIGHT if self._is_aggregator or self._nodes == 1 else 1.0
        share = own / (AGGREGATOR_WEIGHT + self._nodes - 1)
        return max(share, 1 / self._nodes) if self.state.is_burst else share

    def _allowance(self, is_read: bool) -> Allowance | None:
        """Return the allowance for such requests, brought up to the store's newest answer."""
        if self._given is not None:
            return self._given
        known = self._of_store.get(is_read)
        quota = self._find_quota(is_read)
        if quota is None or (known is not None and known.quota is quota):
            return known
        if isinstance(known, StoresCount):
            known.note(quota, self._clock.now())
            return known
        found = (
            OwnCount(quota) if quota.remaining is None else StoresCount(quota, self._clock.now())
        )
        self._of_store[is_read] = found
        return found

    def end_joining(self) -> None:
        """Spread the requests out from now on, and say which quota of the store they follow."""
        self.state.is_training = True
        if allowance := self._of_store.get(False) or self._of_store.get(True):
            quota = allowance.quota
            self._emit(QuotaFound(requests=quota.requests, seconds=quota.seconds))
