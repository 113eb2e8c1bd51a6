"""Warnings for a script that is started again, or on several machines."""

from logging import WARNING
from typing import Literal

from gradientmail.events.base import Event, event_class
from gradientmail.events.spelling import as_user_writes


@event_class(WARNING)
class TakenOut(Event):
    """``gradientmail stop --node`` has taken this node out of the run."""

    learner: str

    def __str__(self) -> str:
        return (
            f"{self.learner} is taken out of the run: session.stopping is true, and its steps are "
            f"not merged. gradientmail stop URL --node {self.learner} --cancel lets it in again"
        )


@event_class(WARNING)
class StopIgnored(Event):
    """This node trains on long after ``session.stopping`` has turned true."""

    steps: int

    def __str__(self) -> str:
        return (
            f"the run was to stop {self.steps} steps ago, and this node trains on: leave the "
            "training loop when session.stopping is true"
        )


@event_class(WARNING)
class RunUnfinished(Event):
    """The last node leaves far short of ``total_samples``, though nothing has asked it to stop."""

    progress: float

    def __str__(self) -> str:
        return (
            f"the last node ends at {self.progress:.0%} of the run's total_samples, and so of its "
            "schedule. To go on, start it again: a loop over session.batches(loader) lasts until "
            "the run's end, and a trainer needs more steps or epochs"
        )


@event_class(WARNING)
class SameBatches(Event):
    """This node's first examples, or the ups and downs of their losses, are those of another."""

    learner: str
    other: str
    advice: str = ""

    def __str__(self) -> str:
        advice = self.advice or (
            "Take the batches from session.batches(loader), which deals them out. Other data, as "
            "in Keras's fit, needs another order or shard on each node: seed it with session.seed"
        )
        return (
            f"{self.learner} seems to read the same examples as {self.other}, which wastes its "
            f"work. {as_user_writes(advice)}"
        )


@event_class(WARNING)
class CursorDamaged(Event):
    """A record of how far the data is dealt cannot be read, so some examples come again."""

    error: str

    def __str__(self) -> str:
        return f"some examples will be read again, since a record is damaged: {self.error}"


@event_class(WARNING)
class RunResumed(Event):
    """This node has joined a run that had ended, or an idle run has replaced its weights."""

    mailbox: str
    round: int
    state: Literal["finished", "ended", "stopped", "idle"]

    def __str__(self) -> str:
        state = {
            "finished": "has reached its total_samples, so session.stopping is true. To train on, "
            "use gradientmail fork --set total_samples=N",
            "ended": "was ended by one of its nodes, so session.stopping is true. To train on, "
            "use gradientmail fork",
            "stopped": "was stopped, and now goes on past that request (gradientmail stop --cancel "
            "removes it)",
            "idle": "had nobody training, and now goes on",
        }[self.state]
        held = f"round {self.round}" if self.round >= 0 else "the initial ones"
        return (
            f"the model's weights are now the run's ({held}). The run in "
            f"{self.mailbox or 'this mailbox'} {state}. To begin afresh, use a new mailbox"
        )
