"""Pauses a session whose training a notebook's cell has broken off.

A script would end there, but a kernel lives on. Its node would stay in the run without training,
hold on to its data, and print under the old cell. The session is not closed, since the user may run
its loop again.
"""

from gradientmail.events.reporting import inform
from gradientmail.session.main_worker import MainWorker
from gradientmail.utils.cells import after_each_cell


class CellWatch:
    """Watches the cells from the one in which ``worker`` has joined, until ``stop``."""

    def __init__(self, worker: MainWorker) -> None:
        self._worker = worker
        self._steps: int | None = None
        """The node's steps at the end of the last cell."""
        self.is_interrupted = False
        """Whether the last cell that used the session for training has failed."""
        self.resume = worker.resume
        self.stop = after_each_cell(self._after_cell)

    def _after_cell(self, has_failed: bool) -> None:
        if not self._worker.thread.was_made_here():  # it trains on a thread, beside the cells
            return
        steps = self._worker.count_steps()
        if steps != self._steps:
            self._steps = steps
            self.is_interrupted = has_failed
            if has_failed:
                inform("this node pauses, and the others go on without it until it trains again")
        if self.is_interrupted:  # also after a cell that has only looked at the session
            self._worker.pause()
