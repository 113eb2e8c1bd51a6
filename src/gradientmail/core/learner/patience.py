"""Measures how long a node has waited for the next commit, so that it can give up."""

from collections.abc import Callable

from gradientmail.core.learner.shared_state import SharedState

LONGEST_TICK = 2.0
"""A waiting node calls ``tick`` twice a second. After more seconds than this, it was suspended."""


class Patience:
    """Counts the seconds of waiting since the last commit. Used on the training thread."""

    def __init__(
        self,
        shared_state: SharedState,
        now: Callable[[], float],
        is_paused: Callable[[], bool] = lambda: False,
    ) -> None:
        """No time counts while ``is_paused`` returns True."""
        self._is_paused = is_paused
        self._shared_state = shared_state
        self._now = now
        self._ticked_at = now()
        self._seen = shared_state.rounds_seen
        self._waited = 0.0

    @property
    def waited(self) -> float:
        """The seconds that count towards giving up."""
        return self._waited if self._seen == self._shared_state.rounds_seen else 0.0

    @property
    def is_used_up(self) -> bool:
        """Whether the wait has exceeded ``SharedState.max_wait``, so that the node must give up."""
        return self.waited > self._shared_state.max_wait

    def begin(self, *, anew: bool = False) -> None:
        """Begin to wait. Earlier waits for the same commit still count, unless it is ``anew``."""
        self._ticked_at = self._now()
        if anew:
            self._waited = 0.0

    def tick(self, *, is_excused: bool = False) -> None:
        """Count the time since the last call, unless it ``is_excused`` by a known cause."""
        now = self._now()
        counts = not (is_excused or self._is_paused())
        self._waited = self.waited + counts * min(now - self._ticked_at, LONGEST_TICK)
        self._seen = self._shared_state.rounds_seen
        self._ticked_at = now
