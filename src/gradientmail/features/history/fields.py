"""The field of a round's record that says which older versions need no chain of updates."""

from dataclasses import dataclass
from typing import Annotated

from gradientmail.core.exchange.fields import integer, sequence
from gradientmail.core.exchange.records import RoundRecord


@dataclass(frozen=True, kw_only=True)
class HistoryRound(RoundRecord):
    """A round's record that lists the older versions of its fragment that are stored in full."""

    older_whole: Annotated[tuple[int, ...], sequence(integer(1))] = ()
    """With incremental commits, the kept versions whose ``theta`` was stored afterwards."""
