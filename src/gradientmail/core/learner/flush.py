"""Flushes a node: publishes its remaining progress on all fragments, when no more steps follow."""

from gradientmail.core.learner.shared_state import SharedState
from gradientmail.core.learner.snapshots import Snapshots
from gradientmail.core.run import Run

TRIES = 2
"""A flush goes through the fragments at most this often, since a snapshot may miss its round."""


class Flush:
    """Publishes a snapshot of every fragment ahead of schedule, so that no last steps are lost.

    A node does that when it leaves, or while it waits for data. Used on the training thread.
    """

    def __init__(self, snapshots: Snapshots, run: Run, shared_state: SharedState) -> None:
        self._snapshots = snapshots
        self._in_flight = run.algorithm.in_flight
        self._fragments = len(run.fragments)
        self._shared_state = shared_state
        self._finals: set[int] = set()
        """The rounds of the final snapshots."""

    @property
    def is_on(self) -> bool:
        """Whether the node flushes. Loading a commit then keeps all local steps."""
        return self._snapshots.is_flushing

    def begin(self) -> None:
        """Begin to flush, unless the node does so already."""
        if not self.is_on:
            self._snapshots.is_flushing = True
            self._finals.clear()

    def end(self) -> None:
        """Go back to the schedule, since more steps follow after all."""
        self._snapshots.is_flushing = False

    def publish(self) -> tuple[int, ...]:
        """Take the snapshots that are owed. Return the rounds in flight; repeat until none is.

        A flush owes a final snapshot of each fragment. One that has failed is always taken again.
        """
        snapshots = self._snapshots
        self._finals = {final for final in self._finals if final <= snapshots.last_round}
        while True:
            is_owed = self.is_on and len(self._finals) < TRIES * self._fragments
            is_lost = snapshots.next_round() <= snapshots.highest_round
            # More snapshots would only take memory while they wait for the link.
            most = self._in_flight if self._shared_state.outbox else snapshots.most_in_flight()
            if not ((is_owed or is_lost) and snapshots.can_take(most)):
                return snapshots.in_flight()
            snapshots.take(final=self.is_on)
            self._finals.add(snapshots.last_round)

    def rounds_left(self) -> int:
        """About how many more commits a leaving learner waits for."""
        unsent = self._fragments - len(self._finals) if self.is_on else 0
        return len(self._snapshots.in_flight()) + max(unsent, 0)
