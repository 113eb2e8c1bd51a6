"""The fields of the records that hold a recipe's measurements and choices."""

from dataclasses import dataclass
from typing import Annotated

from gradientmail.core.exchange.fields import boolean, number, signed_number
from gradientmail.core.exchange.records import RoundRecord, SnapshotRecord
from gradientmail.errors import ProtocolError
from gradientmail.features.clipping.fields import ClippedParticipant


def _positive(value: object, where: str) -> float:
    found = number(value, where)
    if not found >= 1e-6:
        raise ProtocolError(f"{where} is not a positive number")
    return found


_RateFactor = Annotated[float, _positive]


@dataclass(frozen=True, kw_only=True)
class RecipeSnapshot(SnapshotRecord):
    """A snapshot's record with what a recipe needs to know of its node."""

    rate_factor: _RateFactor = 1.0
    """What the node multiplied its learning rate by, as a mean over the pseudo-gradient's steps.
    It is written only in a run that has a recipe, or merges by ``Sum``."""
    repeats: Annotated[bool, boolean] = False
    """Whether the nodes have read their data so often that the recipe limits its gain."""


@dataclass(frozen=True, kw_only=True)
class RecipeParticipant(ClippedParticipant):
    """A contribution with its node's factor on the learning rate."""

    rate_factor: _RateFactor = 1.0
    """As in the node's snapshot."""


@dataclass(frozen=True, kw_only=True)
class RecipeRound(RoundRecord):
    """A round's record from which its outer step can be recomputed."""

    momentum: Annotated[float | None, number] = None
    """The β of this outer step; None if the run's options alone decide it."""
    mean: Annotated[bool, boolean] = False
    """Whether the pseudo-gradients got the weighted mean instead of the run's merge."""
    gain: Annotated[float, _positive] = 1.0
    """The measured gain that applies to this outer step: see ``gain.py``."""
    next_gain: Annotated[float, _positive] = 1.0
    """The fragment's gain after this round's measurement."""
    alone: Annotated[bool, boolean] = False
    """Whether no round so far had several contributions, so that η is 1 and β is 0."""
    damping: Annotated[float, number] = 0.0
    """How far this outer step has backed off towards η = 1 and β = 0, from 0 to 1."""
    turning: Annotated[float, signed_number] = 0.0
    """How strongly this round's pseudo-gradients have turned away from the momentum."""
