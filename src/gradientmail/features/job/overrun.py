"""Warns if a training loop continues although ``session.stopping`` is true."""

from gradientmail.core.learner.due import NEVER
from gradientmail.core.learner.shared_state import SharedState
from gradientmail.core.learner.snapshots import OVERRUN_STEPS
from gradientmail.events import StopIgnored


class Overrun:
    """Detects steps that are made after the training loop should have stopped.

    Commits merge such steps until the run is over. After that, the first one causes a warning. Used
    on the training thread.
    """

    def __init__(self, shared_state: SharedState) -> None:
        self._shared_state = shared_state
        self._ended_at: int | None = None
        """The step at which the run was first found ended."""
        self._knows_of_end = shared_state.length.is_reached
        """Whether the run was found over, or ``RunResumed`` has warned when the node joined."""
        self.warns_at: float = NEVER
        """The step at which the next warning is due."""

    def check(self, step: int) -> None:
        """Warn if a warning is due. Call it after a step has applied the new commits."""
        shared_state = self._shared_state
        if not shared_state.has_ended():
            self._ended_at = None
            self.warns_at = NEVER
            return
        if self._ended_at is None:
            self._ended_at = step
            self.warns_at = step + OVERRUN_STEPS
        is_over = shared_state.stands_by and not shared_state.is_out
        if is_over and not self._knows_of_end:
            self._knows_of_end = True
            self.warns_at = step + 1  # a loop that leaves after this step has done nothing wrong
        if step >= self.warns_at:
            self.warns_at = NEVER
            shared_state.emit(StopIgnored(steps=step - self._ended_at, is_over=is_over))
