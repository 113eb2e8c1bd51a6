"""Flushes a node: publishes its remaining progress on all fragments, when no more steps follow."""

from gradientmail.node.learner.learner import Learner
from gradientmail.node.learner.shared_state import SharedState
from gradientmail.node.run import Run


class Flush:
    """Publishes a snapshot of every fragment ahead of schedule, so that no last steps are lost.

    A node does that when it leaves, or while it waits for data. Used on the training thread.
    """

    def __init__(self, learner: Learner, run: Run, shared_state: SharedState) -> None:
        self._learner = learner
        self._snapshots = learner.snapshots
        self._algorithm = run.algorithm
        self._fragments = len(run.fragments)
        self._shared_state = shared_state
        self._finals: set[int] = set()
        """The rounds of the final snapshots."""

    def publish_ahead(self) -> None:
        """Flush without leaving, since no more steps may follow. Repeat it as commits arrive."""
        snapshots = self._snapshots
        with self._learner.using_model(), self._shared_state.copying():
            try:
                snapshots.is_flushing = True
                self._learner.take_news()
                while snapshots.can_take(self._fragments):
                    snapshots.take(final=False)
            finally:
                snapshots.is_flushing = False
            self._learner.schedule_publish()

    def begin_to_leave(self) -> None:
        """Stop training. During a flush, loading a commit now keeps all local steps."""
        shared_state = self._shared_state
        shared_state.is_copying = False  # a signal handler may have interrupted a step
        self._snapshots.post()
        came_after_the_end = self._snapshots.came_late and self._snapshots.highest_round < 0
        flushes = (
            self._algorithm.flush_on_close or shared_state.signal or shared_state.needs_all_steps
        )
        if flushes and not came_after_the_end:
            self._snapshots.is_flushing = True
            self._learner.take_news()  # otherwise final snapshots might go to closed rounds

    def publish_last(self) -> tuple[int, ...]:
        """Publish what can go out now, and return the rounds in flight. Repeat while there are any.

        That is a final snapshot of each fragment in a flush, and any snapshot that was lost.
        """
        snapshots = self._snapshots
        flushes = snapshots.is_flushing
        self._finals = {final for final in self._finals if final <= snapshots.last_round}
        tries = (
            2 if self._shared_state.needs_all_steps else 1
        )  # a final snapshot may miss its round
        while True:
            is_owed = flushes and len(self._finals) < tries * self._fragments
            is_lost = snapshots.next_round() <= snapshots.highest_round
            # More snapshots would only take memory while they wait for the link.
            most = (
                self._algorithm.in_flight
                if self._shared_state.outbox
                else snapshots.most_in_flight()
            )
            if not ((is_owed or is_lost) and snapshots.can_take(most)):
                return snapshots.in_flight()
            snapshots.take(final=flushes)
            self._finals.add(snapshots.last_round)

    def rounds_left(self) -> int:
        """About how many more commits a leaving learner waits for."""
        unsent = self._fragments - len(self._finals) if self._snapshots.is_flushing else 0
        return len(self._snapshots.in_flight()) + max(unsent, 0)
