"""The fields of the records that say which payloads are not stored."""

from dataclasses import dataclass
from typing import Annotated

from gradientmail.core.exchange.fields import boolean
from gradientmail.core.exchange.records import Count, RoundRecord, SnapshotRecord


@dataclass(frozen=True, kw_only=True)
class ThinSnapshot(SnapshotRecord):
    """A snapshot's record whose payload may stay on its node."""

    kept: Annotated[bool, boolean] = False
    """Whether the payload may be unstored, because its node expects to close the round."""


@dataclass(frozen=True, kw_only=True)
class ThinRound(RoundRecord):
    """A round's record that says from which full version its parameters follow."""

    whole: Count = 0
    """With incremental commits, the newest version whose ``theta`` is known to be stored."""
