"""How features plug into the training thread. Every default is the published behavior."""

# ruff: noqa: ARG002 - the defaults ignore what features need

import math
from collections.abc import Callable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from typing import NamedTuple, Self

from gradientmail.backend.base import Array, Parameters
from gradientmail.core.exchange.records import Fields, RoundRecord
from gradientmail.core.learner.due import NEVER, SnapshotTimer
from gradientmail.core.learner.loader import Loader
from gradientmail.core.run import Run


class Due(NamedTuple):
    """A node's count of steps, and its count of samples, at which a step has work to do."""

    step: float = NEVER
    tokens: float = NEVER


class StepGate:
    """Decides when a node must not go on as scheduled. By default it always may."""

    delay: float = math.inf
    """If the node is held back only for a known time, the seconds that remain."""

    def next_call(self) -> Due:
        """When ``step`` must consult this gate again, even if there is no news."""
        return Due()

    def is_closed(self) -> bool:
        """Whether it must do so now."""
        return False

    def check(self) -> None:
        """Look at the node's counts, after a step has loaded the new commits."""

    def first_step_for(self, round_number: int) -> float:
        """The earliest step at which the snapshot for this round may be taken."""
        return 0

    def will_flush(self) -> bool:
        """Whether ``holds_back`` is about to publish final snapshots, instead of the due ones."""
        return False

    def holds_back(self) -> bool:
        """Whether ``step`` must not return yet. It asks again after each piece of news."""
        return False

    def stop_waiting(self) -> None:
        """Note that an exception has ended that wait."""


class Taken(NamedTuple):
    """The circumstances of a snapshot."""

    fragment: int
    is_flushing: bool
    repeats_step: bool
    """Whether another snapshot was taken in the same step."""


class Loaded(NamedTuple):
    """What loading a commit has done to a node's own steps."""

    record: RoundRecord
    merged: int
    """Its steps in this commit, and in earlier ones of the fragment that it has not loaded."""
    later: tuple[int, int]
    """The steps and samples that it had made since."""
    is_lost: bool
    """Whether the commit has replaced steps that it neither holds nor was meant to drop."""


class LearnerListener:
    """The training thread's half of a feature. It hears what the learner does to the model."""

    def note_act(self) -> None:
        """A step is about to do more than count."""

    def note_snapshot(self, taken: Taken) -> Fields:
        """A fragment was copied. Return further fields for the snapshot's record."""
        return {}

    def note_commit(self, loaded: Loaded) -> None:
        """A commit was written into the model."""

    def needs_round(self, sent: AbstractSet[int]) -> bool:
        """In a flush, whether to publish once more. The fragments ``sent`` are up to date."""
        return False

    def has_news(self) -> bool:
        """Whether ``take_news`` has work to do."""
        return False

    def take_news(self) -> None:
        """Write into the model what the feature's background half has brought."""

    def recover(self) -> None:
        """Fragments that were not finite were restored from their commits."""

    def settle(self) -> None:
        """The model was set to the last commits, since the node leaves."""

    def release(self) -> None:
        """Release all buffers."""


@dataclass(slots=True)
class Hooks:
    """All that is plugged into one ``Learner``."""

    timer: SnapshotTimer
    copy: Callable[[Mapping[str, Array]], Callable[[], None]]
    """Begins to copy the model's tensors into these arrays. The result waits for the copy."""
    loader: Loader = field(default_factory=Loader)
    gate: StepGate = field(default_factory=StepGate)
    listeners: list[LearnerListener] = field(default_factory=list)

    @classmethod
    def published(cls, parameters: Parameters, run: Run) -> Self:
        """Return the hooks of a learner without features."""
        return cls(SnapshotTimer(run.schedule), lambda arrays: parameters.snapshot(arrays, {})[0])
