"""Decides how a node's job has ended, from what the run's commits hold. Pure functions.

Every loop and every trainer leaves through ``RunningNode.finish``, which asks ``outcome_of``.

| outcome  | what has happened                                     | the model ends with |
|----------|-------------------------------------------------------|---------------------|
| MERGED   | the commits hold the node's work, but for last rounds | the newest commit   |
| STRANDED | much of the training exists only in this node's model | its own weights     |
| SHORT    | the node has made the job's steps, but many were lost | the newest commit   |
| RUN_LOST | the mailbox no longer holds the node's run            | its own weights     |
| DIVERGED | the parameters become NaN again after each recovery   | the newest commit   |

After any outcome but the first, the node saves its weights in a file, and leaves the run open. It
also raises an error, unless it was asked to stop.
"""

from enum import Enum, auto
from typing import NamedTuple

from gradientmail.events.base import counted

NEARLY_ALL = 0.95
"""A job is complete if the commits hold this fraction of it."""
AT_END = 0.99
"""A node that has counted this fraction of the run's length has made the job's steps."""
LAST_INTERVALS = 2
"""A node's last rounds hold the steps of at most this many sync intervals."""


class Outcome(Enum):
    """How a node's job has ended. The module's docstring has the table."""

    MERGED = auto()
    STRANDED = auto()
    SHORT = auto()
    RUN_LOST = auto()
    DIVERGED = auto()

    @property
    def keeps_weights(self) -> bool:
        """Whether the model's own weights are better than any commit."""
        return self in (Outcome.STRANDED, Outcome.RUN_LOST)


class Holdings(NamedTuple):
    """How much of the training the run's commits hold, and how much only this node's model."""

    total: int | None
    """The run's length in samples, if it has one."""
    committed: int
    """The samples in the newest commit that the model has loaded."""
    counted: int
    """The samples that the node has taken to be done, whether or not a commit holds them."""
    local_samples: int
    """The samples that are in the model but in no commit, as a mean over the fragments."""
    local_steps: int
    interval: int
    """The steps of one sync interval."""
    made_steps: int = 0
    discarded_steps: int = 0
    """The steps among ``made_steps`` that were lost to a NaN."""
    has_had_fault: bool = False
    """Whether the store has failed, a NaN has occurred, or a round was never committed.

    Without a fault, a run drops only the steps that its options tell it to drop."""
    is_run_lost: bool = False
    is_over: bool = False
    """Whether the run has had its last round."""
    is_asked_to_stop: bool = False

    @property
    def is_at_end(self) -> bool:
        """Whether the node has made the job's steps, by its own count."""
        return self.total is not None and self.counted >= AT_END * self.total

    def in_words(self) -> str:
        """Say how much the run holds, and how much exists only on this node."""
        held = f"{self.committed:,} samples"
        local = counted(self.local_steps, "step")
        if self.total is not None:
            held = f"{min(100 * self.committed // self.total, 100)}% of the job"
            local += f" ({self.local_samples / self.total:.0%} of the job)"
        lost = f" and has lost {self.discarded_steps} to a NaN" if self.discarded_steps else ""
        return f"the run held {held} when last seen, and this node has {local} in no commit{lost}"


def outcome_of(holdings: Holdings) -> Outcome:
    """Return how the job has ended if the node leaves now."""
    if holdings.is_run_lost:
        return Outcome.RUN_LOST
    if not holdings.has_had_fault or holdings.is_over:
        return Outcome.MERGED
    if _is_far_ahead(holdings):
        return Outcome.STRANDED
    if _is_short(holdings) and not holdings.is_asked_to_stop:
        return Outcome.SHORT
    return Outcome.MERGED


def _is_short(holdings: Holdings) -> bool:
    """Whether lost steps leave the job incomplete. Without a length, it is the node's steps."""
    if holdings.total is not None:
        return holdings.is_at_end and holdings.committed < NEARLY_ALL * holdings.total
    is_much = holdings.discarded_steps > (1 - NEARLY_ALL) * holdings.made_steps
    return is_much and holdings.discarded_steps > LAST_INTERVALS * holdings.interval


def _is_far_ahead(holdings: Holdings) -> bool:
    """Whether the commits lack so much that loading them would harm the model.

    A job that has a length must be nearly complete, even if its last rounds are a large part of it.
    """
    whole = holdings.total or holdings.committed + holdings.local_samples
    is_much = holdings.local_samples > (1 - NEARLY_ALL) * whole
    if holdings.total is not None and not holdings.is_asked_to_stop:
        return is_much
    return is_much and holdings.local_steps > LAST_INTERVALS * holdings.interval
