"""Decides how long a loader waits for the store before it goes on without an answer."""

import queue

from gradientmail.events.reporting import inform, is_due
from gradientmail.features.job.state import JobState

LOOK_SECONDS = 0.25
"""A waiting loader checks this often whether it should go on waiting."""


class StoreWait:
    """Blocks a node's loaders until the background thread has the store's answer."""

    def __init__(self, job: JobState) -> None:
        self._job = job
        self._long_waits = 0
        self.is_closed = False
        """Whether the background thread has ended, so that no answer will come."""

    @property
    def is_leaving(self) -> bool:
        """Whether the node is about to leave the run. It then stops insisting on answers."""
        return self.is_closed or self._job.will_stop()

    def get[T](self, answers: queue.SimpleQueue[T], max_wait: float, *, is_needed: bool) -> T:
        """Return the next answer, or raise ``queue.Empty`` after ``max_wait`` seconds of silence.

        Time in which the node holds back its own requests is no silence. An answer that
        ``is_needed`` is awaited until the node leaves; if the node has no step by then, the run
        gets none of its steps.
        """
        job = self._job
        look = min(max_wait, LOOK_SECONDS) or LOOK_SECONDS * is_needed
        silent = 0.0
        has_told = False
        while True:
            try:
                return answers.get(timeout=look)
            except queue.Empty:
                is_held = job.is_holding_back() and not self.is_leaving
                silent = 0.0 if is_held else silent + look
                if silent < max_wait and not job.is_unadmitted:
                    continue
                if not is_needed:
                    raise
                if self.is_leaving:
                    job.is_unadmitted |= job.counts.step == job.counts.resumed_at
                    raise
            if not has_told:
                has_told = True
                self._tell()

    def _tell(self) -> None:
        self._long_waits += 1
        if is_due(self._long_waits):
            inform("this node waits for the mailbox, which has yet to assign it data")
