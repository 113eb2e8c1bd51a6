"""``Elders``: the nodes that were in the run before this one."""

import time

from gradientmail.events.reporting import logger
from gradientmail.features.job.state import JobState

CHECK_SECONDS = 0.05


class Elders:
    """The other nodes that this one has seen before it has loaded its first new commit.

    So nodes that join at the same time see each other. A lease may also be one that a killed
    process has left behind, perhaps this node's own under another name.
    """

    def __init__(self, job: JobState, name: str, fragments: int) -> None:
        """Call it when the node has joined."""
        self._job = job
        shared_state = job.shared
        self._name = name
        self._joined_at = shared_state.rounds_seen
        newest = max((record.round for record in self._job.records), default=-1)
        self._last_old_round = newest + fragments
        """Up to this round, a snapshot may have been uploaded before this node joined."""
        self._beats: dict[str, int | None] = {}
        """The heartbeat with which each was first seen."""

    def present(self) -> set[str]:
        """Return those that still hold a lease."""
        beats = self._job.beats
        if self._job.shared.rounds_seen == self._joined_at:
            for node in beats.keys() - {self._name}:
                self._beats.setdefault(node, beats[node])
        return self._beats.keys() & beats.keys()

    def await_one(self) -> bool:
        """Return True once one of them shows a sign of life, or False once all are gone."""
        if self.present():
            logger.info("this node waits to see whether those that came before it are still alive")
        while not self._job.will_stop() and (present := self.present()):
            records = (each for each in self._job.records if each.round > self._last_old_round)
            trained = {part.learner for record in records for part in record.participants}
            renewed = {
                node for node, beat in self._job.beats.items() if beat != self._beats.get(node)
            }
            if present & (trained | renewed):
                return True
            time.sleep(CHECK_SECONDS)
        return False
