"""Decides how a node's job has ended, from what the run's ledger holds. Pure functions.

Every loop and every trainer leaves through ``JobNode.finish``, which asks ``outcome_of``.

| outcome   | what has happened                                      | the model ends with |
|-----------|--------------------------------------------------------|---------------------|
| MERGED    | the commits hold the node's work, but for last rounds  | the newest commit   |
| UNCOUNTED | the script has changed the model, but reported no step | its own weights     |
| STRANDED  | some of the training exists only in this node's model  | its own weights     |
| SHORT     | the node has made the job's steps, but some were lost  | the newest commit   |
| OLD_STATE | the mailbox has refused the model's changed buffers    | its own buffers     |
| RUN_LOST  | the mailbox no longer holds the node's run             | its own weights     |
| DIVERGED  | the job's steps give NaN again after each recovery     | the newest commit   |

After any outcome but the first, the node saves its weights in a file, and does not end the run.
After the last five it also raises an error, unless it was asked to stop.
"""

from enum import Enum, auto
from typing import NamedTuple

from gradientmail.events.base import counted

MUCH = 0.05
"""A node that leaves before the job's end may lose this fraction of the training."""
LAST_INTERVALS = 2
"""It may also lose its last rounds, which hold the steps of at most this many sync intervals."""


class Outcome(Enum):
    """How a node's job has ended. The module's docstring has the table."""

    MERGED = auto()
    UNCOUNTED = auto()
    STRANDED = auto()
    SHORT = auto()
    OLD_STATE = auto()
    RUN_LOST = auto()
    DIVERGED = auto()

    @property
    def keeps_weights(self) -> bool:
        """Whether the model's own weights are better than any commit."""
        return self in (Outcome.UNCOUNTED, Outcome.STRANDED, Outcome.RUN_LOST)


class Holdings(NamedTuple):
    """How much of the training the run's commits hold, and how much only this node's model."""

    total: int | None
    """The run's length in samples, if it has one."""
    committed: int
    """The samples that every fragment of the model's commits holds."""
    local_samples: int
    """The samples that are in the model but in no commit, as a mean over the fragments."""
    local_steps: int
    interval: int
    """The steps of one sync interval."""
    made_steps: int = 0
    discarded_steps: int = 0
    """The steps among ``made_steps`` that were lost to a NaN."""
    is_at_end: bool = False
    """Whether the script takes the job to be done."""
    is_finished: bool = False
    """Whether the model's commits hold the whole job, or the run has had its last round."""
    is_run_lost: bool = False
    is_asked_to_stop: bool = False
    has_moved_unseen: bool = False
    """Whether the model has changed although ``step`` was never called."""
    lacks_state: bool = False
    """Whether the run's buffers are out of date, and this node has newer ones or nobody will."""

    def in_words(self) -> str:
        """Say how much the run holds, and how much exists only on this node."""
        held = f"{self.committed:,} samples"
        local = counted(self.local_steps, "step")
        if self.total is not None:
            most = 100 if self.is_finished else 99
            held = f"{min(100 * self.committed // self.total, most)}% of the job"
            local += f" ({self.local_samples / self.total:.0%} of the job)"
        lost = f" and has lost {self.discarded_steps} to a NaN" if self.discarded_steps else ""
        return f"the run held {held} when last seen, and this node has {local} in no commit{lost}"


def outcome_of(holdings: Holdings) -> Outcome:
    """Return how the job has ended if the node leaves now."""
    if holdings.is_run_lost:
        return Outcome.RUN_LOST
    merged = Outcome.OLD_STATE if holdings.lacks_state else Outcome.MERGED
    if holdings.is_finished:
        return merged
    if holdings.has_moved_unseen:
        return Outcome.UNCOUNTED
    if holdings.is_at_end and not holdings.is_asked_to_stop:
        return Outcome.STRANDED if holdings.local_steps else Outcome.SHORT
    if _is_far_ahead(holdings):
        return Outcome.STRANDED
    if _has_lost_much(holdings) and not holdings.is_asked_to_stop:
        return Outcome.SHORT
    return merged


def _has_lost_much(holdings: Holdings) -> bool:
    """Whether a NaN has spoiled much of a job that has no length, and so cannot make up for it."""
    least = max(MUCH * holdings.made_steps, LAST_INTERVALS * holdings.interval)
    return holdings.total is None and holdings.discarded_steps > least


def _is_far_ahead(holdings: Holdings) -> bool:
    """Whether the commits lack so much that loading them would harm the model.

    In a job that has a length, that may also be its last rounds.
    """
    whole = holdings.total or holdings.committed + holdings.local_samples
    is_much = holdings.local_samples > MUCH * whole
    if holdings.total is not None and not holdings.is_asked_to_stop:
        return is_much
    return is_much and holdings.local_steps > LAST_INTERVALS * holdings.interval
