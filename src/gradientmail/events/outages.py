"""Events about an outage of the mailbox, and the rule that keeps its symptoms out of the log."""

from collections.abc import Callable, Iterator
from logging import INFO, WARNING

from gradientmail.events.base import Event, counted, event_class, shown_seconds
from gradientmail.events.lifecycle import LearnerAppeared, LearnerLeft, LearnerLost
from gradientmail.events.problems import (
    LearnerMissing,
    RoundWaits,
    StoreAvailable,
    StoreOverdue,
    StoreUnavailable,
    TaskFailed,
)

RECOVERY_SECONDS = 40.0
"""After an outage, another node needs up to this long to retry and to renew its lease."""
BRIEF_SECONDS = 5.0
"""A shorter outage cannot have made a lease expire."""
SYMPTOMS = (StoreUnavailable, StoreOverdue, StoreAvailable, TaskFailed, LearnerMissing, RoundWaits)
"""During an outage, these events say nothing that ``Outage`` does not."""


@event_class(WARNING)
class Outage(Event):
    """The mailbox fails or does not answer. Reported at once, and then at growing intervals."""

    error: str
    seconds: float = 0.0
    """How long the outage has lasted; 0 in its first event."""
    steps: int = 0
    """The steps that this node's model holds, and no commit."""
    share: float | None = None
    """Those steps as a fraction of the run's length, if it has one."""

    def __str__(self) -> str:
        if not self.seconds:
            return (
                "the mailbox is not working. Training continues once this node has its data, and "
                f"it keeps retrying: {self.error}"
            )
        share = "" if self.share is None else f" ({self.share:.0%} of the job)"
        return (
            f"the mailbox has not worked for {shown_seconds(self.seconds)}, which leaves "
            f"{counted(self.steps, 'step')}{share} not uploaded: {self.error}"
        )


@event_class(INFO)
class OutageEnded(Event):
    """The mailbox works again after an ``Outage``."""

    seconds: float

    def __str__(self) -> str:
        return f"the mailbox is back after {shown_seconds(self.seconds)}, and syncing resumes"


@event_class(WARNING)
class WeightsRescued(Event):
    """This node has weights that may exist nowhere else, and has tried to save them in a file."""

    path: str
    """The safetensors file; empty if no folder could take it."""
    error: str = ""
    """Why the file is not in ``rescue_dir``; empty if it is."""

    def __str__(self) -> str:
        if not self.path:
            return f"this node's weights could not be saved in any folder: {self.error}"
        how = f", since rescue_dir failed: {self.error}" if self.error else " (see rescue_dir)"
        return f"saved this node's weights in {self.path}{how}"


class OutageFilter:
    """Selects the events for the log, so that an outage is blamed on nothing but the mailbox.

    No node can renew its lease during an outage. So the loss of a node is held back, and is logged
    only if that node stays away.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._is_outage = False
        self._recovered_at = 0.0
        self._lost: dict[str, LearnerLost] = {}

    def passed(self, event: Event) -> Iterator[Event]:
        """Yield the events to log now that ``event`` has occurred."""
        if isinstance(event, Outage | OutageEnded):
            self._is_outage = isinstance(event, Outage)
            if event.seconds >= BRIEF_SECONDS:
                self._recovered_at = self._now() + RECOVERY_SECONDS
        is_recovered = not self._is_outage and self._now() >= self._recovered_at
        while is_recovered and self._lost:
            yield self._lost.pop(next(iter(self._lost)))
        if isinstance(event, LearnerLost) and not is_recovered:
            self._lost[event.learner] = event
            return
        was_lost = isinstance(event, LearnerAppeared | LearnerLeft) and self._lost.pop(
            event.learner, None
        )
        if was_lost and isinstance(event, LearnerAppeared):
            return
        if not (isinstance(event, SYMPTOMS) and self._is_outage):
            yield event
