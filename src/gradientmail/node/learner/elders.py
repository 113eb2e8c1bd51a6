"""``Elders``: the nodes that were in the run before this one."""

import time

from gradientmail.events.reporting import logger
from gradientmail.node.learner.shared_state import SharedState

CHECK_SECONDS = 0.05


class Elders:
    """Tells a node that trains from a lease that a killed process has left behind.

    Such a process may be this node's own, under another name. So a node counts only once it has
    shown a sign of life since this one joined.
    """

    def __init__(self, shared_state: SharedState, name: str, fragments: int) -> None:
        """Call it when the node has joined."""
        self._shared_state = shared_state
        self._beats = {node: beat for node, beat in shared_state.beats.items() if node != name}
        newest = max((record.round for record in shared_state.records), default=-1)
        self._last_old_round = newest + fragments
        """Up to this round, a snapshot may have been uploaded before this node joined."""

    def await_one(self) -> bool:
        """Return True once one of them shows a sign of life, or False once all are gone."""
        shared_state = self._shared_state
        logger.info("this node waits to see whether those that came before it are still alive")
        while not shared_state.will_stop():
            beats = shared_state.beats
            present = self._beats.keys() & beats.keys()
            if not present:
                break
            records = (each for each in shared_state.records if each.round > self._last_old_round)
            trained = {part.learner for record in records for part in record.participants}
            if any(node in trained or beats[node] != self._beats[node] for node in present):
                return True
            time.sleep(CHECK_SECONDS)
        return False
