"""The fields of the records that say how outlier clipping has judged each pseudo-gradient."""

import re
from dataclasses import dataclass
from typing import Annotated, override

from gradientmail.core.exchange.fields import annotated, integer, number, signed_number, text
from gradientmail.core.exchange.records import Participant, RoundRecord


def _is_hex(digits: str) -> bool:
    return bool(re.fullmatch("[0-9a-f]*", digits)) and len(digits) % 2 == 0


@dataclass(frozen=True)
class Direction:
    """The direction of a pseudo-gradient whose norm is too large, for outlier clipping.

    It holds a short sketch of that direction, and its cosine with the node's previous one.
    """

    sketch: Annotated[str, text(_is_hex, "hexadecimal bytes")]
    cosine: Annotated[float | None, signed_number] = None


@dataclass(frozen=True)
class Usual:
    """The usual norm of a fragment's pseudo-gradients, with the steps and samples behind it.

    Outlier clipping compares the next pseudo-gradients with it.
    """

    length: Annotated[float, number]
    steps: Annotated[int, integer(1)]
    tokens: Annotated[int, integer(1)]


@dataclass(frozen=True, kw_only=True)
class ClippedParticipant(Participant):
    """A contribution with its norm, and the factor that has clipped it."""

    length: Annotated[float | None, number] = None
    """The pseudo-gradient's unclipped norm over trained tensors; None in the published design."""
    scale: Annotated[float, number] = 1.0
    """The clipping factor for the pseudo-gradient. With 0 the pseudo-gradient is left out."""
    direction: Annotated[Direction | None, annotated(Direction)] = None

    @property
    @override
    def merged_share(self) -> float:
        return self.scale


@dataclass(frozen=True, kw_only=True)
class ClippedRound(RoundRecord):
    """A round's record with the reference for its fragment's next round."""

    usual: Annotated[Usual | None, annotated(Usual)] = None
    """What outlier clipping compares the fragment's next pseudo-gradients with."""
