"""What a node's two threads share: the core's state, and that of each feature."""

from collections.abc import Callable
from typing import override

from gradientmail.core.learner.shared_state import SharedState
from gradientmail.events import Event
from gradientmail.features.job.state import JobState
from gradientmail.features.model_state.stored_state import StateQueue
from gradientmail.features.outages.watch import OutageState
from gradientmail.features.rate_limit.budget import RequestState
from gradientmail.features.timing.loop_load import LoopCosts


class ExtendedSharedState(SharedState):
    """A ``SharedState`` that also holds what the two halves of each feature share."""

    def __init__(
        self, wake: Callable[[], None], emit_here: Callable[[Event], object] | None = None
    ) -> None:
        super().__init__(wake, emit_here)
        self.job = JobState(self, self._is_holding_back)
        self.model_state = StateQueue()
        self.outage = OutageState()
        self.costs = LoopCosts()
        self.requests = RequestState()

    def _is_holding_back(self) -> bool:
        return self.requests.waiting > 0 and not self.outage.is_on

    @override
    def release(self) -> None:
        super().release()
        self.model_state.copies.clear()
        self.model_state.newest = None
