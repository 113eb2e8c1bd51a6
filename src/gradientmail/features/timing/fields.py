"""The fields of the records that hold the nodes' speeds and the run's sync interval."""

from dataclasses import dataclass
from typing import Annotated

from gradientmail.core.exchange.fields import annotated, boolean, number, or_default, sequence
from gradientmail.core.exchange.records import (
    Count,
    LearnerId,
    RoundRecord,
    SnapshotRecord,
    learner_id,
    printable,
)

_Measured = Annotated[float | None, or_default(number, None)]


@dataclass(frozen=True)
class Period:
    """The seconds that an adaptive sync interval needs, and what limits it, as of one round.

    ``adaptive.py`` explains how nodes use it.
    """

    even: Annotated[float, number]
    """The seconds that a sync interval needs for what takes equally long in each round."""
    sized: Annotated[float, number]
    """The seconds that a sync interval needs for what grows with the size of a round's fragment."""
    wait: Annotated[float, number]
    """How much longer the next round stays open for the participants and the ``awaited``."""
    cause: Annotated[str, printable] = ""
    """What limits the sync interval, on ``node``; empty if nothing does."""
    node: LearnerId = ""
    too_slow: Annotated[tuple[str, ...], sequence(learner_id)] = ()
    """The nodes that are not worth waiting for."""
    merger_halves: Annotated[bool, boolean] = False
    """Whether ``gradientmail merge`` beside the store would halve the sync interval."""
    bursts: Count = 0
    """The steps among which a sync interval's rounds are divided; 0 if each round has its own."""
    ahead: Count = 0
    """How far the record's ``step``, which keeps up with the schedule, exceeds the real one."""
    least_step: Annotated[float, number] = 0.0
    """The seconds that each step must last, so that the job has enough sync intervals."""

    def shares_step(self, round_: int, fragments: int) -> bool:
        """Whether the round goes out in the same step as the one before."""
        return 0 < self.bursts <= round_ * self.bursts % fragments


@dataclass(frozen=True, kw_only=True)
class TimedSnapshot(SnapshotRecord):
    """A snapshot's record with the speeds and costs that its node has measured."""

    upload_seconds: _Measured = None
    """How long the payload's upload took."""
    uplink: _Measured = None
    """The bytes a second that the node's link has lately carried while it was uploading."""
    downlink: _Measured = None
    """The bytes a second that the node's link has lately carried while it was downloading."""
    poll_seconds: _Measured = None
    copy_seconds: _Measured = None
    """The time that a round costs the training thread."""
    work_seconds: _Measured = None
    """The time that a round costs the threads that work on tensors."""
    remote: Annotated[bool, boolean] = False
    """Whether the node reaches the mailbox through a server, rather than as a folder."""
    billed: Annotated[bool, boolean] = False
    """Whether the node's traffic costs money."""


@dataclass(frozen=True, kw_only=True)
class TimedRound(RoundRecord):
    """A round's record that times the next rounds."""

    awaited: Annotated[tuple[str, ...], sequence(learner_id)] = ()
    """The nodes with slow links, for which the next round stays open longer."""
    period: Annotated[Period | None, annotated(Period)] = None
    merger: LearnerId = ""
    """The aggregator, if it is a node of ``gradientmail merge``."""
