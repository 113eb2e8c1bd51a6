"""An amount of training, as a snapshot adds it to a fragment and as a round's record sums it up."""

from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated

from gradientmail.core.exchange.fields import (
    annotated,
    any_text,
    boolean,
    integer,
    or_default,
    pair,
    sequence,
)
from gradientmail.utils.spans import Span, Spans, size_of, without

_Count = Annotated[int, integer()]
_span = pair(integer(), integer())


class CountReason(StrEnum):
    """Why a job ends at its count of samples, and not once every example is trained on."""

    NO_EPOCHS = "no epochs"
    UNEVEN_EPOCHS = "uneven epochs"
    OTHER_DATA = "other data"
    UNSHARDED = "unsharded"
    EXCESS = "excess"
    UNKNOWN = ""

    def sentence(self) -> str:
        """Say that the job ends by count, and why."""
        return f"the job ends by count, since {_COUNT_REASONS[self]}"


_COUNT_REASONS = {
    CountReason.NO_EPOCHS: "it is not whole epochs over sharded data with a length",
    CountReason.UNEVEN_EPOCHS: "the script cuts an epoch short, or its epochs differ in length",
    CountReason.OTHER_DATA: "its data has changed",
    CountReason.UNSHARDED: "a node does not shard its data",
    CountReason.EXCESS: "twice its samples have not covered every example",
    CountReason.UNKNOWN: "a node has given up its list of examples",
}


@dataclass(frozen=True, slots=True)
class Goal:
    """The positions of one data set that a job must train on: all of its epochs."""

    span: Annotated[Span, _span]
    name: Annotated[str, any_text] = ""
    """A digest of the name that the script has given the data with ``deal=``, if any."""
    is_stream: Annotated[bool, boolean] = False
    """A stream cannot go back, so later positions make up for those that were lost."""

    def lacking(self, spans: Spans) -> int:
        """Return how many positions remain to be trained besides ``spans``."""
        if self.is_stream:
            return max(size_of([self.span]) - size_of(spans), 0)
        return size_of(without([self.span], spans))


@dataclass(frozen=True, slots=True)
class Positions:
    """The positions of one data set that have been trained on."""

    cursor: Annotated[str, any_text]
    """The name of the data set's cursor."""
    spans: Annotated[Spans, sequence(_span)] = ()
    goal: Annotated[Goal | None, annotated(Goal)] = None
    learner: Annotated[str, any_text] = ""
    """In a round's record, the last node that has added to a ``goal``."""
    paced_from: _Count = 0
    """In a round's record, what the ``goal`` lacked when the job gained its last data set."""


@dataclass(frozen=True, slots=True)
class Holding:
    """The training that one fragment holds after a round, or that a snapshot adds to it."""

    samples: _Count
    data: Annotated[tuple[Positions, ...], sequence(annotated(Positions))] = ()
    read: _Count = 0
    """In a snapshot, the positions that its ``samples`` stand for, with any repeats among them."""
    by_count: Annotated[bool, boolean] = False
    """Whether the job ends by its samples although it has had goals."""
    reason: Annotated[str, or_default(any_text, "")] = ""
    """The ``CountReason`` for that."""

    def spans_of(self, cursor: str) -> Spans:
        """Return the positions of one data set."""
        return next((data.spans for data in self.data if data.cursor == cursor), ())
