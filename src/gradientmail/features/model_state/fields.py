"""The fields of the records that name a version of the model's state."""

from dataclasses import dataclass
from typing import Annotated

from gradientmail.core.exchange.fields import annotated, boolean
from gradientmail.core.exchange.records import LearnerId, Manifest, Ref, RoundRecord, SnapshotRecord
from gradientmail.features.model_state.keys import parse_state_key


@dataclass(frozen=True)
class StateRecord:
    """A version of the model's state: one node's copy of the tensors that training has changed.

    The tensors of the run's fragments are not among them.
    """

    payload: Annotated[Ref, annotated(Ref)]
    learner: LearnerId

    def __post_init__(self) -> None:
        """Refuse a payload of another kind."""
        if parse_state_key(self.payload.key) is None:
            raise ValueError(f"{self.payload.key[:200]!r} is not the key of a model's state")

    @property
    def number(self) -> int:
        """Later versions have higher numbers."""
        return parse_state_key(self.payload.key) or 0


_State = Annotated[StateRecord | None, annotated(StateRecord)]


@dataclass(frozen=True, kw_only=True)
class StateManifest(Manifest):
    """A manifest that may name the model's first state."""

    state: _State = None
    """In a fork, the state of the model that it begins with."""


@dataclass(frozen=True, kw_only=True)
class StateSnapshot(SnapshotRecord):
    """A snapshot's record that may offer a copy of the model's state."""

    state: _State = None
    """The node's newest copy of the model's state, until the run has decided on it."""
    lacks_state: Annotated[bool, boolean] = False
    """Whether the node has a newer copy, which the mailbox has refused."""


@dataclass(frozen=True, kw_only=True)
class StateRound(RoundRecord):
    """A round's record that names the run's version of the model's state."""

    state: _State = None
    """The model's state, from this round on."""
    lacks_state: Annotated[bool, boolean] = False
    """Whether ``state`` is out of date, since the mailbox has refused a node's newer copy."""
