"""Warns if a training loop continues although ``session.stopping`` is true."""

from gradientmail.core.learner.due import NEVER
from gradientmail.events import StopIgnored
from gradientmail.features.job.state import JobState

OVERRUN_STEPS = 100
"""A training loop is expected to notice within this many steps that the run has ended."""


class Overrun:
    """Detects steps that are made after the training loop should have stopped.

    Commits merge such steps until the run is over. After that, the first one causes a warning. Used
    on the training thread.
    """

    def __init__(self, job: JobState) -> None:
        self._job = job
        self._ended_at: int | None = None
        """The step at which the run was first found ended."""
        self._knows_of_end = self._job.length.is_reached
        """Whether the run was found over, or ``RunResumed`` has warned when the node joined."""
        self.warns_at: float = NEVER
        """The step at which the next warning is due."""

    def check(self, step: int) -> None:
        """Warn if a warning is due. Call it after a step has applied the new commits."""
        shared_state = self._job.shared
        if not self._job.has_ended():
            self._ended_at = None
            self.warns_at = NEVER
            return
        if self._ended_at is None:
            self._ended_at = step
            self.warns_at = step + OVERRUN_STEPS
        is_over = shared_state.stands_by and not self._job.is_out
        if is_over and not self._knows_of_end:
            self._knows_of_end = True
            self.warns_at = step + 1  # a loop that leaves after this step has done nothing wrong
        if step >= self.warns_at:
            self.warns_at = NEVER
            shared_state.emit(StopIgnored(steps=step - self._ended_at, is_over=is_over))
