"""Observations that the background thread reports. ``diagnostics`` interprets them."""

from collections.abc import Callable, Collection
from dataclasses import dataclass

from gradientmail.exchange.records import RoundRecord, SnapshotRecord


@dataclass(frozen=True, slots=True)
class RoundRead:
    """A round was committed since this node joined."""

    record: RoundRecord
    live: frozenset[str]
    out: frozenset[str] = frozenset()
    """The learners that ``gradientmail stop --node`` has taken out."""


@dataclass(frozen=True, slots=True)
class LeasesRead:
    """The leases were listed just now."""

    live: frozenset[str]


@dataclass(frozen=True, slots=True)
class DeltaSent:
    """This learner has uploaded a delta, in time for its round or not."""

    record: SnapshotRecord
    upload_seconds: float
    length: float | None
    """The delta's norm; None if it is quantized or not finite."""


@dataclass(frozen=True, slots=True)
class QuorumLacking:
    """A round that this node closes has too few snapshots. Reported at every poll."""

    round: int
    accepted: Collection[str]
    rejected: Collection[str]
    live: frozenset[str]
    gap_seconds: float
    """The time that the learners usually train from one round to the next."""


type Fact = RoundRead | LeasesRead | DeltaSent | QuorumLacking
type Observe = Callable[[Fact], object]
