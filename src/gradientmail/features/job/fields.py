"""The records' fields that say how much of its job a run holds, and where each loop is."""

import hashlib
from dataclasses import dataclass
from typing import Annotated

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.fields import (
    annotated,
    any_text,
    boolean,
    integer,
    number,
    or_default,
    pair,
    sequence,
)
from gradientmail.core.exchange.records import (
    Count,
    Manifest,
    Participant,
    RoundRecord,
    SnapshotRecord,
    nonempty_text,
)
from gradientmail.events.units import EPOCHS, SAMPLES, STEPS
from gradientmail.features.job.holdings import Holding


@dataclass(frozen=True)
class Parent:
    """The training that came before a run's first round, as the manifest stores it.

    That is the run from which ``gradientmail fork`` started it, or a trainer's earlier steps.
    """

    round: Annotated[int, integer(-1, layout.MAX_ROUND)]
    samples: Count
    """The samples up to that round. The fork counts on from them."""
    lineage: Annotated[tuple[str, ...], sequence(nonempty_text)]
    """The ``checkpoint_id`` of that run, and of the runs that it was forked from."""


@dataclass(frozen=True)
class Unit:
    """How the trainer callback or training loop that created a run counts the run's samples."""

    count: Annotated[str, any_text]
    """``trainer`` if it counts by the trainer's batch size. Otherwise the callback's argument
    ``count``: ``auto`` or ``samples``. A loop that knows no samples has ``steps`` or ``epochs``."""
    step_samples: Count = 0
    """With ``trainer``, the samples in one of the creator's steps."""


_SCHEDULERS = sequence(integer(-(2**53)))
_PHASES = sequence(sequence(integer()))


@dataclass(frozen=True)
class LoopState:
    """What the other nodes' training loops need to know of one node's loop."""

    accumulation: Annotated[int, integer(1)] = 1
    """The batches in an optimizer step."""
    rest: Annotated[int, integer()] = 0
    """What becomes of an epoch's last, fewer batches: no step (0), one (1), or part of one (2)."""
    cap: Annotated[float, number] = 1.0
    """The fraction of its loader after which the script has left its last epoch."""
    iterations: Count = 0
    """The job's length in this node's batches, to convert ``accumulation``; 0 if unknown."""
    paces: Annotated[tuple[int, ...], _SCHEDULERS] = ()
    """How far a step moves each scheduler, if the script calls it there."""
    offsets: Annotated[tuple[int, ...], _SCHEDULERS] = ()
    """Each scheduler's position less what its paces and phases give."""
    phases: Annotated[tuple[tuple[int, ...], ...], _PHASES] = ()
    """For each span of steps, its start, its end, and 1 or 0 for each scheduler that it calls."""
    epoch_paces: Annotated[tuple[int, ...], _SCHEDULERS] = ()
    """Like ``paces``, for the end of an epoch; empty before the first."""
    epoch_phases: Annotated[tuple[tuple[int, ...], ...], _PHASES] = ()
    dropped: Annotated[int, integer()] = 0
    """1 if the script leaves each epoch at its last, short batch."""
    stride: Annotated[float, number] = 0.0
    """The mean number of batches in a step so far; 0 if all steps have ``accumulation``."""
    plateau_rate: Annotated[float, number] = 0.0
    """The first group's learning rate, once a ``ReduceLROnPlateau`` has lowered it; else 0."""


_Loop = Annotated[LoopState | None, or_default(annotated(LoopState), None)]
_Counter = Annotated[tuple[int, int] | None, or_default(pair(integer(), integer()), None)]


@dataclass(frozen=True, kw_only=True)
class JobManifest(Manifest):
    """A manifest that says where the job's count of samples begins, and what it counts."""

    parent: Annotated[Parent | None, annotated(Parent)] = None
    unit: Annotated[Unit | None, annotated(Unit)] = None
    """How the creator's callback counts samples; None if the creator's own code counts them."""

    @property
    def checkpoint_id(self) -> str:
        """Names the run in a node's saved state. A fork may begin with its parent's parameters."""
        origin = "".join(ref.sha256 for ref in self.init)
        if self.parent:
            origin += self.run_id
        return hashlib.sha256(origin.encode()).hexdigest()

    @property
    def unit_name(self) -> str:
        """What messages call the run's samples."""
        return self.unit.count if self.unit and self.unit.count in (STEPS, EPOCHS) else SAMPLES

    @property
    def samples(self) -> int:
        """The samples before the first round."""
        return 0 if self.parent is None else self.parent.samples


@dataclass(frozen=True, kw_only=True)
class JobSnapshot(SnapshotRecord):
    """A snapshot's record that says which training it adds to the ledger."""

    adds: Annotated[Holding | None, annotated(Holding)] = None
    """The training in the pseudo-gradient that the ledger does not count yet for this fragment."""
    loop: _Loop = None
    counter: _Counter = None
    """A random number for the node's process, and that process's running count of samples."""


@dataclass(frozen=True, kw_only=True)
class JobParticipant(Participant):
    """A contribution with the counts from which other nodes estimate the run's progress."""

    loop: _Loop = None
    counter: _Counter = None
    adds: Count = 0
    """The samples that the node's snapshot has added to the ledger, before repeats are removed."""
    is_paced: Annotated[bool, boolean] = False
    """Whether the job has several data sets, whose nodes are paced by their sizes."""

    def samples_since(self, earlier: "JobParticipant | None") -> int:
        """Return the samples that the node has trained on since an ``earlier`` contribution.

        If that is unknown or from another process, those that this one has added stand for them.
        """
        if earlier and earlier.counter and self.counter and earlier.counter[0] == self.counter[0]:
            return max(self.counter[1] - earlier.counter[1], 0)
        return 0 if earlier is self else self.adds


@dataclass(frozen=True, kw_only=True)
class JobRound(RoundRecord):
    """A round's record with its fragment's entry in the ledger."""

    samples: Annotated[int | None, or_default(integer(), None)] = None
    """The samples that all nodes have trained on so far. Some fragments may still lack some."""
    holds: Annotated[Holding | None, annotated(Holding)] = None
    """The training that the fragment holds with this commit: see ``ledger.py``."""

    @property
    def samples_so_far(self) -> int:
        """The run's samples so far. If the record has no count, this round gives an estimate."""
        batches = sum(part.tokens // max(part.steps, 1) for part in self.participants)
        return self.step * batches if self.samples is None else self.samples
