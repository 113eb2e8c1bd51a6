"""How features plug into the background thread. Every default is the published behavior."""

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from gradientmail.core.exchange.records import Fields, SnapshotRecord
from gradientmail.core.learner.loader import Loader
from gradientmail.core.learner.shared_state import Outgoing
from gradientmail.core.run import Run
from gradientmail.core.syncer.aggregation.collector import Collector
from gradientmail.core.syncer.aggregation.election import RoundClaim
from gradientmail.core.syncer.aggregation.pacing import Pacing
from gradientmail.core.syncer.aggregation.update_rule import UpdateRule
from gradientmail.core.syncer.commits import Commits
from gradientmail.core.syncer.context import Context
from gradientmail.core.syncer.own_deltas import OwnDeltas
from gradientmail.core.syncer.retention import ReadRecord, Retention
from gradientmail.core.syncer.tasks import Tasks

# ruff: noqa: ARG002 - the defaults ignore what features need


class Attachment:
    """The background half of a feature. It adds its fields to the records, and may run a task."""

    def start(self, tasks: Tasks) -> None:
        """Start the feature's tasks, once the node has joined."""

    def relay(self) -> None:
        """Pass what polling has found to the feature's half on the training thread."""

    # While a snapshot is published

    def note_snapshot(self, outgoing: Outgoing) -> None:
        """The work on a snapshot begins."""

    async def before_upload(self, outgoing: Outgoing) -> None:
        """Store what the snapshot's record will name. It is called again for each retry."""

    def snapshot_fields(self, upload_seconds: float | None) -> Fields:
        """Return further fields for its record. A snapshot that came too late has no time."""
        return {}

    # While this node closes a round

    def participant_fields(self, collector: Collector, snapshot: SnapshotRecord) -> Fields:
        """Return further fields for an accepted snapshot's entry in the round's record."""
        return {}

    def round_fields(self, collector: Collector) -> Fields:
        """Return further fields for the round's record. One write commits them and the weights."""
        return {}

    async def clean(
        self, retention: Retention, snapshots: Collection[SnapshotRecord] | None
    ) -> None:
        """Delete the feature's stale objects after a commit of ``snapshots``; with None, all."""

    # While the node leaves

    async def bring_newest(self) -> None:
        """Download what belongs to the newest commits."""

    def release(self) -> None:
        """Release all payloads."""


@dataclass(frozen=True, slots=True)
class Plugins:
    """All that is plugged into one ``Syncer``."""

    attachments: Sequence[Attachment] = ()
    update_rule: Callable[[Collector], UpdateRule] = UpdateRule
    pacing: Callable[[Context, RoundClaim], Pacing] = Pacing
    commits: Callable[[Context, OwnDeltas], Commits] = Commits
    retention: Callable[[Run, int, ReadRecord], Retention] = Retention
    loader: Loader = field(default_factory=Loader)


def joined(fields: Iterable[Fields]) -> dict[str, Any]:
    """Combine the fields of several features."""
    return {name: value for each in fields for name, value in each.items()}
