"""Collects one round's snapshots: checks, fetches and measures each one as it appears.

An accepted snapshot is called a *contribution*. Its pseudo-gradient (delta) is held, still encoded,
until the merge.
"""

import asyncio
import math
from collections.abc import Mapping

from gradientmail.arithmetic.operations import squares_of_each
from gradientmail.core.exchange import layout
from gradientmail.core.exchange.records import Participant, RoundRecord, SnapshotRecord, expect_key
from gradientmail.core.exchange.sealing import Payload
from gradientmail.core.run import Fragment
from gradientmail.core.syncer.context import Context
from gradientmail.errors import PayloadCorrupt, ProtocolError
from gradientmail.events import SnapshotRejected
from gradientmail.utils.daemon_calls import all_ended


def judge(
    record: SnapshotRecord, *, digest: str, base_version: int, run_id: str = ""
) -> tuple[str, str] | None:
    """Check a snapshot's record. If it cannot be merged, return reason and detail; else None."""
    if run_id and record.run not in ("", run_id):
        return "stale", "it belongs to another run"
    if record.steps <= 0 or record.tokens <= 0:
        return "zero_steps", (
            f"it counts {record.steps} steps and {record.tokens} samples, probably because its "
            "parameters were not finite"
        )
    if record.schema_digest != digest:
        return "schema", "it was made from a model with a different schema"
    if record.base_version != base_version:
        return "stale", (
            f"it is based on version {record.base_version}, but the fragment is at version "
            f"{base_version}"
        )
    return None


class Collector:
    """The aggregator's collection of one round's snapshots, each either accepted or rejected.

    It downloads their pseudo-gradients. Used on the background thread, one call at a time.
    """

    def __init__(self, context: Context, round_number: int) -> None:
        """An empty collection for ``round_number``."""
        run = context.run
        self.round = round_number
        self.fragment: Fragment = run.fragments[run.schedule.fragment(round_number)]
        self.base_version = run.schedule.version(round_number) - 1
        self.accepted: dict[str, SnapshotRecord] = {}
        self.rejected: dict[str, str] = {}
        self.payload_keys: set[str] = set()
        """The payload keys in all readable snapshot records, whether accepted or rejected."""
        self._judged: dict[str, bytes] = {}
        """The last record checked, by learner. After a rejection a learner may send a new one."""
        self.payloads: dict[str, Payload] = {}
        """The deltas of the accepted snapshots, until they are merged."""
        self.participants: tuple[Participant, ...] = ()
        """The accepted contributions, sorted by learner, once the collection has ended."""
        self.context = context
        self._in_memory, at_once = context.deltas_in_memory(self.fragment)
        self._downloads = asyncio.Semaphore(at_once)

    @property
    def reported(self) -> set[str]:
        """The learners whose snapshots were accepted or rejected."""
        return self.accepted.keys() | self.rejected.keys()

    @property
    def previous(self) -> RoundRecord | None:
        """The record of the round before, once that is committed; None in the first round."""
        return self.context.poller.commit_log.history.get(self.round - 1)

    @property
    def all_final(self) -> bool:
        """Whether there are contributions, and all come from learners that are leaving."""
        return bool(self.accepted) and all(record.final for record in self.accepted.values())

    async def take_new(self) -> bool:
        """Check the snapshots that polling has newly found; return whether there were any."""
        fresh = [
            (learner, raw)
            for learner, raw in sorted(self.context.poller.snapshots.of(self.round).items())
            if learner not in self.accepted and self._judged.get(learner) != raw
            if learner not in self.context.poller.lifespan.excluded
        ]
        await all_ended(self.take(learner, raw) for learner, raw in fresh)
        return bool(fresh)

    async def take(self, learner: str, raw: bytes) -> None:
        """Check one snapshot, and either download and keep its delta or reject it."""
        self._judged[learner] = raw
        try:
            record = self.context.exchange.types.snapshot.from_bytes(raw)
            expect_key(record, layout.snapshot_key(self.round, learner))
        except ProtocolError as error:
            self._reject(learner, "corrupt", str(error))
            return
        self.payload_keys.add(record.payload.key)
        digest = self.context.run.digest
        run_id = self.context.exchange.run_id
        verdict = judge(record, digest=digest, base_version=self.base_version, run_id=run_id)
        if verdict is None:
            async with self._downloads:
                verdict = await self._hold(record)
        if verdict is None:
            self.rejected.pop(learner, None)
            self.accepted[learner] = record
            return
        reason, detail = verdict
        if reason == "missing" and not self.context.run.storage.has_delta(record):
            del self._judged[learner]  # its node may yet upload it
            self.context.poller.snapshots.forget(self.round, learner)
        # If another node has committed the round, a missing payload was garbage-collected.
        elif reason != "missing" or not await self.context.exchange.readable_round(self.round):
            self._reject(learner, reason, detail)

    async def _hold(self, record: SnapshotRecord) -> tuple[str, str] | None:
        """Fetch and measure a delta. If it cannot be merged, return reason and detail."""
        context = self.context
        try:
            payload = await context.payloads.fetch(record.payload, self.fragment.delta)
        except PayloadCorrupt as error:
            return "corrupt", str(error)
        if payload is None:
            return "missing", f"{record.payload.key} does not exist"
        squares = await context.offload(self._measure, payload)
        if not all(map(math.isfinite, squares.values())):
            return "corrupt", f"{record.payload.key} holds values that are not finite"
        payload.squares = squares
        self.payloads[record.learner] = payload
        if len(self.payloads) > self._in_memory:
            await context.overflow.set_aside(payload)
        return None

    def _measure(self, payload: Payload) -> Mapping[str, float]:
        tensors = self.fragment.delta_in(payload)
        return payload.squares or squares_of_each(self.context.device, tensors, self.fragment.specs)

    def release(self) -> None:
        """Release the merged deltas; their records stay."""
        self.payloads.clear()

    def _reject(self, learner: str, reason: str, detail: str) -> None:
        self.rejected[learner] = reason
        self.context.emit(
            SnapshotRejected(round=self.round, learner=learner, reason=reason, detail=detail)
        )
