"""How features plug into the training thread. Every default is the published behavior."""

from collections.abc import Callable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from typing import NamedTuple, Self

from gradientmail.backend.base import Array, Parameters
from gradientmail.core.exchange.records import Fields, RoundRecord
from gradientmail.core.learner.due import SnapshotTimer
from gradientmail.core.learner.loader import Loader
from gradientmail.core.run import Run


class Taken(NamedTuple):
    """Describes a snapshot that the learner has just copied out of the model."""

    round: int
    fragment: int
    began: float
    """The time on the learner's clock at which the copy began."""
    step_seconds: float
    """The node's usual time for a step; 0 while it is unknown."""
    is_flushing: bool
    repeats_step: bool
    """Whether another snapshot was taken in the same step."""


class Loaded(NamedTuple):
    """What loading a commit has done to a node's own steps."""

    record: RoundRecord
    delay: int | None
    """The steps since the node's snapshot for that round; None if it took none."""
    merged: int
    """The node's steps in this commit, and in the fragment's earlier ones that it has skipped."""
    later: tuple[int, int]
    """The steps and samples that the node had made after those."""
    is_lost: bool
    """Whether loading has overwritten steps that were to be merged or kept, and are neither."""


@dataclass(slots=True)
class Hooks:
    """The functions and classes that features add to a node's training thread."""

    timer: SnapshotTimer
    copy: Callable[[Mapping[str, Array]], Callable[[], None]]
    """Begins to copy the model's tensors into these arrays. The result waits for the copy."""
    loader: Loader = field(default_factory=Loader)
    on_snapshot: list[Callable[[Taken], Fields]] = field(default_factory=list)
    """Each is called after a fragment was copied, and returns fields for the snapshot's record."""
    on_commit: list[Callable[[Loaded], None]] = field(default_factory=list)
    """Each is called after a commit was written into the model."""
    on_repair: list[Callable[[], None]] = field(default_factory=list)
    """Each is called after fragments with NaN or infinity were restored from their commits."""
    needs_snapshot: list[Callable[[AbstractSet[int]], bool]] = field(default_factory=list)
    """If one returns True, a flush takes another snapshot even though no step needs it. Each gets
    the fragments whose snapshots of the present step are still in flight."""
    earliest_step: Callable[[int], float] = lambda _: 0
    """Returns the first step at which the snapshot for a given round may be taken."""

    @classmethod
    def published(cls, parameters: Parameters, run: Run) -> Self:
        """Return the hooks of a learner without features."""
        return cls(SnapshotTimer(run.schedule), lambda arrays: parameters.snapshot(arrays, {})[0])
