"""Collects one round's snapshots: checks, fetches and measures each one as it appears.

An accepted snapshot is called a *contribution*. Its pseudo-gradient (delta) is held, still encoded,
until the merge.
"""

import asyncio
import math
from collections.abc import Mapping
from functools import partial

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.records import (
    Direction,
    Participant,
    SnapshotRecord,
    Usual,
    expect_key,
)
from gradientmail.core.exchange.sealing import Payload
from gradientmail.core.syncer.context import Context
from gradientmail.errors import PayloadCorrupt, ProtocolError
from gradientmail.events import SnapshotRejected
from gradientmail.features.clipping import formulas as guard
from gradientmail.features.clipping.guard import FEW, Guard
from gradientmail.features.job.holdings import Holding
from gradientmail.node.run import Fragment, payload_arrays
from gradientmail.utils.daemon_calls import all_ended
from gradientmail.utils.schema import TensorSpec
from gradientmail.utils.slices import SliceSpec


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

    It downloads their pseudo-gradients, and applies outlier clipping before the merge. Used on the
    background thread, one call at a time.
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
        self._lengths: dict[str, float] = {}
        self._verdicts: dict[str, tuple[float, Direction]] = {}
        """For each outlier, the factor that clips it, and the direction to record."""
        self.usual: Usual | None = None
        """The fragment's reference delta after this round."""
        self._context = context
        self._in_memory, at_once = context.deltas_in_memory(self.fragment)
        self._downloads = asyncio.Semaphore(at_once)

    @property
    def reported(self) -> set[str]:
        """The learners whose snapshots were accepted or rejected."""
        return self.accepted.keys() | self.rejected.keys()

    @property
    def all_final(self) -> bool:
        """Whether there are contributions, and all come from learners that are leaving."""
        return bool(self.accepted) and all(record.final for record in self.accepted.values())

    def participants(self) -> tuple[Participant, ...]:
        """The accepted contributions, sorted by learner."""
        run = self._context.run
        is_paced = len(self._context.poller.ending.ledger.goals) > 1
        participants = list[Participant]()
        for learner, record in sorted(self.accepted.items()):
            scale, direction = self._verdicts.get(learner, (1.0, None))
            weight = run.weight(record.tokens, record.steps, is_paced=is_paced)
            length = self._lengths[learner] if run.rules.records_norms else None
            participant = Participant(
                learner,
                record.local_step,
                record.steps,
                record.tokens,
                weight,
                record.metrics,
                length,
                scale,
                direction,
                record.rate_factor,
                record.loop,
                record.counter,
                _addition_of(record).samples,
                record.final,
                is_paced,
            )
            participants.append(participant)
        return tuple(participants)

    def holding(self) -> Holding:
        """What the fragment holds after this round. A delta that clipping drops adds nothing."""
        merged = (part.learner for part in self.participants() if part.scale)
        additions = {learner: _addition_of(self.accepted[learner]) for learner in merged}
        return self._context.poller.ending.ledger.added(self.fragment.index, additions)

    def total_samples(self) -> int:
        """The samples that the nodes have shown so far, which every fragment is about to hold."""
        ledger = self._context.poller.ending.ledger
        expected = ledger.expected(self.participants())
        expected[self.fragment.index] = self.holding().samples
        before = ledger.latest.samples_so_far if ledger.latest else 0
        return max(math.floor(min(expected)), before)

    async def take_new(self) -> bool:
        """Check the snapshots that polling has newly found; return whether there were any."""
        fresh = [
            (learner, raw)
            for learner, raw in sorted(self._context.poller.snapshots.of(self.round).items())
            if learner not in self.accepted and self._judged.get(learner) != raw
            if learner not in self._context.poller.roster.out
        ]
        await all_ended(self.take(learner, raw) for learner, raw in fresh)
        return bool(fresh)

    async def take(self, learner: str, raw: bytes) -> None:
        """Check one snapshot, and either download and keep its delta or reject it."""
        self._judged[learner] = raw
        try:
            record = SnapshotRecord.from_bytes(raw)
            expect_key(record, layout.snapshot_key(self.round, learner))
        except ProtocolError as error:
            self._reject(learner, "corrupt", str(error))
            return
        self.payload_keys.add(record.payload.key)
        digest = self._context.run.digest
        run_id = self._context.exchange.run_id
        verdict = judge(record, digest=digest, base_version=self.base_version, run_id=run_id)
        if verdict is None:
            async with self._downloads:
                verdict = await self._hold(record)
        if verdict is None:
            self.rejected.pop(learner, None)
            self.accepted[learner] = record
            return
        reason, detail = verdict
        if record.kept and reason == "missing":  # a former aggregator may yet upload it
            del self._judged[learner]
            self._context.poller.snapshots.forget(self.round, learner)
        # If another node has committed the round, a missing payload was garbage-collected.
        elif reason != "missing" or not await self._context.exchange.readable_round(self.round):
            self._reject(learner, reason, detail)

    async def _hold(self, record: SnapshotRecord) -> tuple[str, str] | None:
        """Fetch and measure a delta. If it cannot be merged, return reason and detail."""
        context = self._context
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
        self._lengths[record.learner] = context.run.length(self.fragment, squares)
        if len(self.payloads) > self._in_memory:
            await context.overflow.set_aside(payload)
        return None

    def _measure(self, payload: Payload) -> Mapping[str, float]:
        backend = self._context.arithmetic
        tensors = self._context.run.encoded(payload)
        return payload.squares or tensors.squares(backend, self.fragment.specs)

    async def settle(self) -> None:
        """End the collection, and apply outlier clipping to the deltas."""
        context = self._context
        run = context.run
        if not run.rules.guard:
            return
        moves = {
            learner: guard.Move(
                self._lengths[learner], snapshot.steps, snapshot.tokens, snapshot.local_step
            )
            for learner, snapshot in self.accepted.items()
        }
        judging = Guard(run, self.fragment, context.poller.commit_log.history.values(), moves)
        has_own_heads = False
        if judging.long:
            periods = judging.periods()
            has_no_yardstick = periods.keys() <= judging.long.keys()
            common = await self._trained_in_common(with_slices=has_no_yardstick)
            has_own_heads = not self.fragment.has_slices and common != run.trained(self.fragment)
            if self.fragment.has_slices or has_own_heads:
                judging.confirm(periods, self._moves_in(common, moves))
        # Neither weight decay nor a delta that nothing could be compared with is the usual one.
        self.usual = judging.usual if has_own_heads else judging.next_reference()
        for learner in judging.long:
            whole = partial(run.encoded(self.payloads[learner]).whole, take=context.memory.take)
            tensors = (
                (whole(context.arithmetic, spec), spec.count) for spec in run.trained(self.fragment)
            )
            sketch = await context.offload(
                guard.sketch, context.arithmetic, tensors, moves[learner].norm
            )
            self._verdicts[learner] = judging.judge(learner, sketch)

    async def _trained_in_common(self, *, with_slices: bool) -> list[TensorSpec]:
        """Return the tensors that most learners train, and do not merely decay.

        Learners may train unequal parts of a slice. So slices count only ``with_slices``, since a
        whole period is better evidence where one is available.
        """
        context = self._context
        return [
            spec
            for spec in context.run.trained(self.fragment)
            if with_slices or not isinstance(spec, SliceSpec)
            if await context.offload(self._most_train, spec)
        ]

    def _moves_in(
        self, common: list[TensorSpec], moves: Mapping[str, guard.Move]
    ) -> dict[str, guard.Move]:
        """Recompute the norms in ``moves`` over the ``common`` tensors only."""
        if sum(spec.count for spec in common) < FEW:
            return {}
        squares = {learner: payload.squares or {} for learner, payload in self.payloads.items()}
        return {
            learner: move._replace(norm=math.sqrt(sum(squares[learner][s.name] for s in common)))
            for learner, move in moves.items()
        }

    def _most_train(self, spec: TensorSpec) -> bool:
        """Whether a tensor's median delta exceeds mere weight decay. Runs on a worker thread."""
        context = self._context
        backend = context.arithmetic
        by_length = sorted(self.payloads.values(), key=lambda held: (held.squares or {})[spec.name])
        median = by_length[(len(by_length) - 1) // 2]
        delta = context.run.encoded(median).whole(backend, spec, context.memory.take)
        theta = payload_arrays(backend, context.versions.held(self.fragment.index))
        return not guard.is_mere_decay(backend, delta, theta[spec.name])

    def release(self) -> None:
        """Release the merged deltas; their records stay."""
        self.payloads.clear()

    def _reject(self, learner: str, reason: str, detail: str) -> None:
        self.rejected[learner] = reason
        self._context.emit(
            SnapshotRejected(round=self.round, learner=learner, reason=reason, detail=detail)
        )


def _addition_of(snapshot: SnapshotRecord) -> Holding:
    """What a snapshot adds to the ledger. A published node reports only its samples."""
    return snapshot.adds or Holding(snapshot.tokens)
