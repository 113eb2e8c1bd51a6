"""Decides when a node next polls for a record or for snapshots.

All nodes publish a round at about the same time. So a node that keeps up with the run makes no
request until it has published its own snapshot. It then predicts from recent rounds when the
others' snapshots and the commit will arrive. A node that has missed a round, or whose round is
late, makes a request at every poll.
"""

import math
from collections import deque
from itertools import pairwise

from gradientmail.core.syncer.polling.polls import Wait
from gradientmail.core.syncer.waits import RECENT


class Agenda:
    """Predicts from recent rounds when a commit and the other nodes' snapshots will appear.

    The ``RunPoller`` uses it to poll only when they are expected. It does no I/O.
    """

    def __init__(self) -> None:
        self._lags_after_snapshot = deque[float](maxlen=RECENT)
        """How long commits took after this node's snapshot was stored."""
        self._lags_after_commit = deque[float](maxlen=RECENT)
        """How long they took after the commit before, if that came after the snapshot."""
        self._snapshot_lags = deque[float](maxlen=RECENT)
        """How long the first of the others' snapshots took after this node had taken its own."""
        self._taken = deque[float](maxlen=RECENT + 1)
        """The times of the last steps in which this node took snapshots."""
        self._taken_in_step = -1
        self._published: set[int] = set()
        self.record_wait: Wait | None = None
        """The wait for the next record; None until this node has published that round."""
        self.snapshot_waits: dict[int, Wait] = {}
        """By open round, the wait for the others' snapshots, once this node has taken its own."""

    @property
    def usual_snapshot_at(self) -> float:
        """The earliest time of this node's next snapshot, by the times between its last ones."""
        gaps = [later - earlier for earlier, later in pairwise(self._taken)]
        return self._taken[-1] + min(gaps) if gaps else -math.inf

    def took_snapshot(self, round_number: int, step: int, now: float) -> None:
        """Note that this node has taken its snapshot for a round, in its training ``step``."""
        if step != self._taken_in_step:
            self._taken.append(now)
        self._taken_in_step = step
        self.await_snapshots(round_number, now)

    def await_snapshots(self, round_number: int, now: float) -> None:
        """Begin the wait for the other nodes' snapshots of a round."""
        self.snapshot_waits.setdefault(round_number, Wait(now, self._snapshot_lags))

    def asked_for_snapshots(self, round_number: int, asked: float, *, is_found: bool) -> None:
        """Note a request made at ``asked``. If it found a snapshot, the rest is expected soon."""
        wait = self.snapshot_waits.get(round_number)
        if wait is None:
            return
        wait.answered(asked, is_found=is_found)
        if is_found:
            rest = Wait(asked, deque(maxlen=0))
            rest.answered(asked, is_found=False)
            self.snapshot_waits[round_number] = rest

    def published(self, round_number: int, now: float, *, is_next: bool) -> None:
        """Note that this node's snapshot is stored. If ``is_next``, no earlier round is open."""
        self._published.add(round_number)
        if is_next:
            self.record_wait = Wait(now, self._lags_after_snapshot)

    def committed(self, round_number: int, now: float) -> None:
        """Note a commit, which ends the waits of its round."""
        self._published = {later for later in self._published if later > round_number}
        self.snapshot_waits = {
            later: wait for later, wait in self.snapshot_waits.items() if later > round_number
        }
        is_published = round_number + 1 in self._published
        self.record_wait = Wait(now, self._lags_after_commit) if is_published else None
