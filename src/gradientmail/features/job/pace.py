"""Paces the data sets of a job, so that they all end together, as if one machine mixed them.

Otherwise the nodes with the least data would finish first, and the model would forget that data.
A node that is ahead waits a little in each step. To the rounds it is then a slower machine.

A pause until the others have caught up would give rounds with a single data set, and a few of those
make a classifier forget the other classes.
"""

import math
from collections import deque
from statistics import fmean

from gradientmail.features.job.ledger import JobLedger

LEAD = 0.01
"""A node halts if its data leads by this share, and by what the others gain in three intervals."""
HEADROOM = 1.25
"""Data that is level with the slowest may go this many times as fast."""
CREDIT_SECONDS = 0.5
"""A node may make up for this much time in which it was slower than its pace."""


def share_left(ledger: JobLedger, cursor: str) -> float:
    """Return the share of a data set that a fragment lacks on average, since the pacing began."""
    goal = ledger.goals[cursor]
    lacking = fmean(goal.lacking(holding.spans_of(cursor)) for holding in ledger.holdings)
    return lacking / max(ledger.newest(cursor).paced_from, 1)


class Pace:
    """Limits the positions per second of one node's data set, by the slowest other data set."""

    def __init__(self, fragments: int) -> None:
        self.slowest: str | None = None
        """The cursor of the other data set that has the most left; None if all are complete."""
        self.is_limiting = False
        """Whether the node has had to wait lately."""
        self._ledger: JobLedger | None = None
        self._history = deque[tuple[float, float]](maxlen=max(3 * fragments, 8))
        """The time of each recent commit, and the share that the slowest had left."""
        self._per_second = math.inf
        self._positions = 0
        self._free_at = 0.0

    def delay(self, ledger: JobLedger, own: str, positions: int, now: float) -> float:
        """Return the seconds to wait, after a running count of ``positions`` of ``own`` data."""
        if ledger is not self._ledger:
            self._ledger = ledger
            self._per_second = self._rate(ledger, own, now)
        made = positions - self._positions
        self._positions = positions
        if not self._per_second:
            return math.inf
        free_at = self._free_at + made / self._per_second
        self._free_at = max(free_at, now - CREDIT_SECONDS)
        self.is_limiting = free_at > now - CREDIT_SECONDS
        return self._free_at - now

    def _rate(self, ledger: JobLedger, own: str, now: float) -> float:
        shares = {cursor: share_left(ledger, cursor) for cursor in ledger.goals}
        own_left = shares.pop(own)
        slowest = max(shares, key=shares.__getitem__)
        left = shares[slowest]
        self.slowest = slowest if left else None
        if self._history and left > self._history[-1][1]:  # the job has gained a data set
            self._history.clear()
        self._history.append((now, left))
        then, earlier = self._history[0]
        gain = earlier - left
        most_lead = gain + min(LEAD, left / 2)
        lead = left - own_left
        if left and lead >= most_lead:
            return 0.0
        if not (left and gain) or len(self._history) < 4:
            return math.inf
        # Above 0, so that a single step never takes long
        factor = HEADROOM - lead / most_lead
        return factor * gain / max(now - then, 1e-9) * max(ledger.newest(own).paced_from, 1)
