"""Warnings for a script that is started again, or on several machines."""

from logging import WARNING
from typing import Literal

from gradientmail.events.advice import NEW_RUN, NUMBER, THIS_RUN, advised
from gradientmail.events.base import Event, event_class
from gradientmail.events.spelling import as_user_writes


@event_class(WARNING)
class TakenOut(Event):
    """``gradientmail stop --node`` has removed this node from the run."""

    learner: str

    def __str__(self) -> str:
        return (
            f"{self.learner} was removed from the run, so its steps are not merged. To let it "
            f"rejoin, use {advised('stop', node=self.learner, cancel=True)}"
        )


@event_class(WARNING)
class StopIgnored(Event):
    """This node is still training long after ``session.stopping``, or after the last round."""

    steps: int
    is_over: bool = False
    """Whether the run has had its last round, so that further steps are discarded."""

    def __str__(self) -> str:
        if self.is_over:
            return (
                "the run has had its last round, so this node's further steps are never "
                "committed, and close() discards them. Leave the training loop when "
                "session.stopping is true. To train on, use "
                + advised("fork", THIS_RUN, NEW_RUN, set={"total_samples": NUMBER})
            )
        return (
            f"this node is still training {self.steps} steps after the run was asked to stop. "
            "Leave the training loop when session.stopping is true"
        )


@event_class(WARNING)
class EndNotStored(Event):
    """``end_run`` has returned, although the store has not accepted its request yet."""

    def __str__(self) -> str:
        return (
            "the request to end the run is not stored yet, so the other nodes train on. This node "
            f"keeps trying until it has left. If it fails, stop the others with {advised('stop')}"
        )


@event_class(WARNING)
class RunUnfinished(Event):
    """The last node is leaving well before ``total_samples``, without being asked to stop."""

    progress: float

    def __str__(self) -> str:
        return (
            f"the last node is leaving at {self.progress:.0%} of the run's total_samples, so the "
            "learning-rate schedule is unfinished. To continue, start the node again. If it has "
            "reached its own limit of steps or epochs, raise that first"
        )


@event_class(WARNING)
class SameBatches(Event):
    """This node's first examples, or the pattern of their losses, match another node's."""

    learner: str
    other: str
    advice: str = ""
    is_certain: bool = False
    """Whether the examples and their order are equal."""

    def __str__(self) -> str:
        advice = self.advice or (
            "Read the batches from session.batches(loader), which shards them across nodes. Other "
            "data needs a different order or shard on each node: seed it with session.seed"
        )
        verb = "reads" if self.is_certain else "seems to read"
        return (
            f"{self.learner} {verb} the same examples as {self.other}, which wastes its "
            f"work. {as_user_writes(advice)}"
        )


@event_class(WARNING)
class CursorDamaged(Event):
    """A record of the data position cannot be read, so some examples will be repeated."""

    error: str

    def __str__(self) -> str:
        return (
            "a record of the data position is damaged, so some examples will be read again: "
            f"{self.error}"
        )


def weights_replaced(round_number: int) -> str:
    """Say that joining has loaded the run's weights of this round; −1 for its initial ones."""
    held = f"round {round_number}" if round_number >= 0 else "its initial weights"
    return f"the model's weights were replaced by the run's ({held})"


@event_class(WARNING)
class RunResumed(Event):
    """This node joined a run that had ended, or resumed an idle run and loaded its weights."""

    mailbox: str
    round: int
    state: Literal["finished", "ended", "stopped", "idle"]

    def __str__(self) -> str:
        state = {
            "finished": "has reached its total_samples, so nothing is left to train",
            "ended": "has ended, so nothing is left to train",
            "stopped": "was stopped earlier; resuming, since that request is fulfilled",
            "idle": "had no active nodes; resuming",
        }[self.state]
        text = (
            f"{weights_replaced(self.round)}. The run in "
            f"{self.mailbox or 'this mailbox'} {state}. To start from scratch, use a new mailbox"
        )
        if self.state == "finished":
            fork = advised("fork", self.mailbox, NEW_RUN, set={"total_samples": NUMBER})
        elif self.state == "ended":
            fork = advised("fork", self.mailbox, NEW_RUN)
        else:
            return text
        return f"{text}. To train further, use {fork}"
