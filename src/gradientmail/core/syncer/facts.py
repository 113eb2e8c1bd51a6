"""Observations (facts) that the syncer reports, and that a feature may turn into warnings."""

from collections.abc import Callable, Collection
from dataclasses import dataclass

from gradientmail.core.exchange.records import RoundRecord, SnapshotRecord


@dataclass(frozen=True, slots=True)
class RoundRead:
    """The observation that a round was committed, with its record and the nodes that are alive."""

    record: RoundRecord
    live: frozenset[str]
    out: frozenset[str] = frozenset()
    """The learners that ``gradientmail stop --node`` has taken out."""


@dataclass(frozen=True, slots=True)
class LeasesRead:
    """The observation of which nodes are alive, made each time that their leases are listed."""

    live: frozenset[str]


@dataclass(frozen=True, slots=True)
class DeltaSent:
    """The observation that this node has uploaded a pseudo-gradient, in time or not."""

    record: SnapshotRecord
    upload_seconds: float
    length: float | None
    """The delta's norm; None if it is quantized or not finite."""


@dataclass(frozen=True, slots=True)
class QuorumLacking:
    """The aggregator's observation, at every poll, that a round has too few snapshots to merge."""

    round: int
    accepted: Collection[str]
    rejected: Collection[str]
    live: frozenset[str]
    gap_seconds: float
    """The time that the learners usually train from one round to the next."""


type Fact = RoundRead | LeasesRead | DeltaSent | QuorumLacking
type Observe = Callable[[Fact], object]
