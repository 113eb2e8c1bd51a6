"""How features plug into the background thread. Every default is the published behavior."""

from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from gradientmail.core.exchange.records import Fields, RoundRecord, SnapshotRecord
from gradientmail.core.exchange.sealing import Payload
from gradientmail.core.learner.loader import Loader
from gradientmail.core.learner.shared_state import Outgoing
from gradientmail.core.run import Run
from gradientmail.core.syncer.aggregation.collector import Collector
from gradientmail.core.syncer.aggregation.election import RoundClaim
from gradientmail.core.syncer.aggregation.pacing import Pacing
from gradientmail.core.syncer.aggregation.update_rule import UpdateRule
from gradientmail.core.syncer.commits import ComputedStep, StoredStep, store_step
from gradientmail.core.syncer.context import Context
from gradientmail.core.syncer.delta_sender import DeltaSender
from gradientmail.core.syncer.retention import ReadRecord, Retention
from gradientmail.core.syncer.tasks import Tasks

type SnapshotFields = Callable[[float | None], Fields]
type ParticipantFields = Callable[[Collector, SnapshotRecord], Fields]
type RoundFields = Callable[[Collector], Fields]
type HandOver = Callable[[], Awaitable[str | None]]
"""Claims the next round for another node. Returns that node, or None if the claim was taken."""
type Resign = Callable[[RoundRecord, Collector], HandOver | None]
type Cleanup = Callable[[Retention, Collection[SnapshotRecord] | None], Awaitable[None]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Plugins:
    """The functions and classes that features add to a node's background thread.

    The functions of each sequence are called in their order. All are empty by default.
    """

    # While this node runs
    tasks: Sequence[Callable[[Tasks], None]] = ()
    """Each starts background tasks, once the node has joined."""
    relays: Sequence[Callable[[], None]] = ()
    """Each passes what polling has found to the training thread, after every change."""

    # While it uploads a snapshot
    on_snapshot: Sequence[Callable[[Outgoing], None]] = ()
    """Each is called once for a snapshot, before its pseudo-gradient is computed."""
    before_upload: Sequence[Callable[[Outgoing], Awaitable[None]]] = ()
    """Each stores what the snapshot's record will name. A retry calls it again."""
    snapshot_fields: Sequence[SnapshotFields] = ()
    """Each returns fields for that record, given the upload's seconds, or None if it was late."""
    release_used: Sequence[Callable[[], None]] = ()
    """Each releases the snapshots whose commits the model has loaded, so that memory is reused."""

    # While it closes a round
    participant_fields: Sequence[ParticipantFields] = ()
    """Each returns fields for one accepted snapshot's entry in the round's record."""
    round_fields: Sequence[RoundFields] = ()
    """Each returns fields for the round's record. One write commits them and the weights."""
    after_commit: Sequence[Callable[[RoundRecord, Payload], None]] = ()
    """Each gets this node's commit and its parameters, unless the node hands the role over."""
    on_resign: Sequence[Callable[[], None]] = ()
    """Each is called when this node hands the role over, and when it stops."""
    cleanups: Sequence[Cleanup] = ()
    """Each deletes what a commit of these snapshots has made garbage; with None, all garbage."""

    # While it leaves
    last_downloads: Sequence[Callable[[], Awaitable[None]]] = ()
    """Each downloads what belongs to the newest commits, besides their parameters."""
    releases: Sequence[Callable[[], None]] = ()
    """Each releases its payloads, after the event loop has ended."""

    # The parts that a feature may replace
    update_rule: Callable[[Collector], UpdateRule] = UpdateRule
    pacing: Callable[[Context, RoundClaim], Pacing] = Pacing
    resignation: Callable[[Context, RoundClaim], Resign] = lambda *_: lambda *_: None
    """Its result is called after each commit, and returns a ``HandOver`` to end the node's term."""
    delta_sender: DeltaSender = field(default_factory=DeltaSender)
    store_step: Callable[[Context, int, ComputedStep], Awaitable[StoredStep]] = store_step
    """Uploads all that must be in the mailbox before the record of the given round."""
    prefetch: Callable[[Context, int], Awaitable[object] | None] = lambda *_: None
    """Returns work that downloads a later round's deltas, and whose result holds them, or None."""
    retention: Callable[[Run, int, ReadRecord], Retention] = Retention
    loader: Loader = field(default_factory=Loader)


def joined(fields: Iterable[Fields]) -> dict[str, Any]:
    """Combine the fields of several features."""
    return {name: value for each in fields for name, value in each.items()}
