"""The fields of the records that hold times, and the record of a node's first batches."""

from dataclasses import dataclass
from typing import Annotated

from gradientmail.core.exchange.fields import (
    annotated,
    any_text,
    integer,
    or_default,
    sequence,
    signed_number,
)
from gradientmail.core.exchange.records import (
    LearnerId,
    Record,
    RoundRecord,
    SnapshotRecord,
    WallTime,
)
from gradientmail.features.diagnostics.tally import Tally, Timesheet

FIRST_LOSSES = 128
FIRST_EXAMPLES = 2048


@dataclass(frozen=True)
class Start(Record):
    """A fingerprint of a node's first batches, used to detect nodes that read the same data.

    It holds their digest, the first ``FIRST_LOSSES`` losses, or a histogram of examples.
    """

    learner: LearnerId
    digest: Annotated[str, any_text] = ""
    losses: Annotated[tuple[float, ...], sequence(signed_number, FIRST_LOSSES)] = ()
    examples: Annotated[tuple[int, ...], sequence(integer(), FIRST_EXAMPLES)] = ()
    """A histogram of the first examples' hashes."""
    cursor: Annotated[str, any_text] = ""
    """The data set's name, if it is sharded."""


@dataclass(frozen=True, kw_only=True)
class TalliedSnapshot(SnapshotRecord):
    """A snapshot's record that says where its node's time has gone."""

    timesheet: Annotated[Timesheet | None, or_default(annotated(Timesheet), None)] = None


@dataclass(frozen=True, kw_only=True)
class TalliedRound(RoundRecord):
    """A round's record with its time, and the run's totals."""

    closed_at: WallTime = None
    """Seconds since 1970 by the aggregator's clock."""
    tally: Annotated[Tally | None, or_default(annotated(Tally), None)] = None
