"""Publishes snapshots: computes each pseudo-gradient (delta), uploads it, creates its record."""

from dataclasses import replace
from functools import partial
from time import perf_counter

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.records import Ref, SnapshotRecord, expect_key
from gradientmail.core.exchange.sealing import Payload, PayloadBuffer, Sealed
from gradientmail.core.learner.shared_state import Outgoing, Repair, SharedState
from gradientmail.core.syncer.aggregation.collector import judge
from gradientmail.core.syncer.context import Context
from gradientmail.core.syncer.delta_sender import retry_while_open
from gradientmail.core.syncer.deltas import DeltaPayload, make_delta
from gradientmail.core.syncer.facts import DeltaSent
from gradientmail.core.syncer.plugins import Plugins, joined
from gradientmail.core.syncer.snapshot_buffers import SnapshotBuffers
from gradientmail.errors import ProtocolError
from gradientmail.events import SnapshotPublished
from gradientmail.utils.clock import wait_any

REPLACEMENTS = 4
"""The maximum attempts to replace this node's own unusable snapshot. A store may ignore deletes."""


class Publisher:
    """Uploads the snapshots that the training thread has queued in ``SharedState.outbox``.

    It turns each copy of a fragment into a pseudo-gradient, and retries the upload while the round
    is open. Used on the background thread.
    """

    def __init__(
        self,
        context: Context,
        shared_state: SharedState,
        *,
        snapshot_buffers: SnapshotBuffers,
        plugins: Plugins,
    ) -> None:
        self._context = context
        self._shared_state = shared_state
        self._snapshot_buffers = snapshot_buffers
        self._loader = plugins.loader
        self._plugins = plugins
        self._own_deltas = context.own_deltas
        self._sender = plugins.delta_sender
        self._last_taken = -1, 0.0
        """The round and start time of the last snapshot taken from the outbox."""
        self._paged_in = -1
        """The last round whose anchor was paged in."""

    async def run(self) -> None:
        """Upload each snapshot that the learner posts, until cancelled."""
        while True:
            woken = self._context.woken.next
            changed = self._context.poller.changed.next
            await self._sender.prepare(self._context, final=False)
            while self._shared_state.outbox:
                # A local variable would keep the snapshot's buffers alive until the next one.
                await self._publish(self._shared_state.outbox.popleft())
            self._own_deltas.finals_sent.set()
            await self._prepare_buffer()
            await self._page_in_anchor()
            await wait_any(woken, changed)

    def release_used(self) -> None:
        """Release the deltas of closed rounds, and what the plugins hold for loaded commits."""
        self._own_deltas.release_before(self._context.poller.next_round)
        for release in self._plugins.release_used:
            release()

    async def _prepare_buffer(self) -> None:
        """Prepare the next snapshot's buffer, so that its page faults do not slow ``step`` down."""
        self.release_used()  # so that their memory is reused
        try:
            await self._snapshot_buffers.prepare()
        except Exception as error:  # ``step`` then allocates the buffer, or raises
            self._context.failures.failed("publish", error)

    async def _page_in_anchor(self) -> None:
        """Page in the next snapshot's anchor before the snapshot is due."""
        round_number = self._snapshot_buffers.next_round()
        if round_number is not None and round_number != self._paged_in:
            self._paged_in = round_number
            anchor = self._shared_state.anchors[self._context.run.schedule.fragment(round_number)]
            await self._context.memory.page_in(anchor.payload.buffer)

    async def _publish(self, outgoing: Outgoing) -> None:
        """Compute a snapshot's pseudo-gradient, and upload it and its record."""
        context = self._context
        if self._last_taken == (outgoing.round, outgoing.started):
            return  # after Ctrl-C it may be posted twice
        self._last_taken = outgoing.round, outgoing.started
        self._announce(outgoing)
        await self._sender.prepare(context, final=outgoing.final)
        await self._prepare_buffer()  # first, as the next round may become due at any moment
        delta = await self._delta(outgoing)
        if delta is not None:
            await self._send_with_retries(outgoing, delta)

    def _announce(self, outgoing: Outgoing) -> None:
        """Tell the plugins, the poller and the learner that the work on a snapshot begins."""
        for note_snapshot in self._plugins.on_snapshot:
            note_snapshot(outgoing)
        poller = self._context.poller
        poller.note_snapshot(outgoing.round, outgoing.local_step, is_final=outgoing.final)
        if outgoing.final:
            self._shared_state.notify_learner()  # the learner may copy the next fragment

    async def _send_with_retries(self, outgoing: Outgoing, delta: DeltaPayload) -> None:
        """Upload a pseudo-gradient and its record, unless the round closes before that succeeds."""
        sealed: Sealed | None = None

        async def attempt() -> None:
            nonlocal sealed
            for prepare in self._plugins.before_upload:
                await prepare(outgoing)
            sealed = sealed or await self._seal(outgoing, delta)
            await self._send(outgoing, sealed, delta)

        if not await retry_while_open(self._context, outgoing.round, attempt):
            # The round has closed. One more attempt uploads nothing, and reports the late snapshot.
            await self._context.attempt("publish", attempt, outgoing.round)

    async def _delta(self, outgoing: Outgoing) -> DeltaPayload | None:
        """Compute the delta. If that fails, or the delta is not finite, request a new snapshot.

        A failed attempt is not retried: it may have overwritten part of the parameters' copy.
        """
        try:
            delta = await self._context.offload(self._make_delta, outgoing)
        except Exception as error:
            self._context.failures.failed("publish", error, outgoing.round)
            await self._context.clock.sleep(self._context.settings.poll_interval)
            delta = None
        if delta is None or delta.not_finite:
            tensors = () if delta is None else delta.not_finite
            self._shared_state.repairs.append(Repair(outgoing.round, outgoing.local_step, tensors))
            self._shared_state.notify_learner()
        return delta

    def _make_delta(self, outgoing: Outgoing) -> DeltaPayload:
        """Wait for the parameters' copy, then compute the delta. Runs on a worker thread."""
        outgoing.ready()
        return make_delta(self._context, outgoing, spares_copy=self._loader.keeps_snapshots)

    async def _seal(self, outgoing: Outgoing, delta: DeltaPayload) -> Sealed:
        context = self._context
        unsealed = PayloadBuffer(delta.buffer, context.run.fragments[outgoing.fragment].delta)
        key_of = partial(layout.snapshot_blob_key, outgoing.round, context.learner)
        return await context.payloads.seal(unsealed, key_of)

    async def _send(self, outgoing: Outgoing, sealed: Sealed, delta: DeltaPayload) -> None:
        """Make one attempt to upload the delta and its record, or report that they are too late."""
        context = self._context
        if context.poller.next_round > outgoing.round:
            await self._report_late(self._record(outgoing, delta, sealed.ref, None))
            return
        record, payload = await self._upload(outgoing, sealed, delta)
        if context.poller.next_round > outgoing.round:  # no aggregator will read it any more
            await self._report_late(record)
            await context.exchange.delete((payload.ref.key,))
            return
        stored_record = await self._put_record(record)
        self._note_published(outgoing.round, stored_record, payload)
        context.emit(_published(outgoing, record))

    async def _upload(
        self, outgoing: Outgoing, sealed: Sealed, delta: DeltaPayload
    ) -> tuple[SnapshotRecord, Payload]:
        """Send the delta. Return it, and the record that would name it."""
        context = self._context
        began = context.clock.now()
        sent = await self._sender.send(context, outgoing, sealed, is_finite=not delta.not_finite)
        seconds = context.clock.now() - began
        sent.payload.squares = delta.squares
        record = replace(self._record(outgoing, delta, sealed.ref, seconds), **sent.fields)
        context.observe(DeltaSent(record, seconds, delta.length))
        return record, sent.payload

    def _note_published(self, round_number: int, record: bytes | None, payload: Payload) -> None:
        """Cache this node's snapshot so that it is not downloaded again, and expect the commit."""
        context = self._context
        # All deltas of a flush would take as much memory as the model, unless they are quantized.
        rounds_ahead = round_number - context.poller.next_round
        is_small = context.run.fragments[0].is_quantized
        if rounds_ahead >= 0 and (is_small or rounds_ahead < context.run.algorithm.in_flight):
            self._own_deltas.cached[round_number] = payload
        if record is not None:
            context.poller.snapshots.add(round_number, context.learner, record)
        context.poller.note_published(round_number)

    async def _report_late(self, record: SnapshotRecord) -> None:
        """Store a late snapshot's record, from which the aggregator learns to wait longer."""
        context = self._context
        ref = record.payload
        last_round = context.poller.next_round - 1
        if record.round < last_round - 2:  # the aggregator looks only at recent rounds
            key = layout.snapshot_blob_key(last_round, context.learner, ref.sha256, ref.blob.ext)
            record = replace(record, round=last_round, payload=replace(ref, key=key))
        await context.exchange.put_snapshot(record)

    def _record(
        self, outgoing: Outgoing, delta: DeltaPayload, payload: Ref, seconds: float | None
    ) -> SnapshotRecord:
        added = [*outgoing.fields, *(fields(seconds) for fields in self._plugins.snapshot_fields)]
        return self._context.exchange.types.snapshot(
            learner=self._context.learner,
            round=outgoing.round,
            local_step=outgoing.local_step,
            steps=0 if delta.not_finite else outgoing.steps,
            tokens=0 if delta.not_finite else outgoing.tokens,
            base_version=outgoing.anchor.number,
            rounds_seen=outgoing.rounds_seen,
            step_seconds=outgoing.step_seconds or None,
            schema_digest=self._context.run.digest,
            final=outgoing.final,
            payload=payload,
            run=self._context.exchange.run_id,
            **joined(added),
        )

    async def _put_record(self, record: SnapshotRecord) -> bytes | None:
        """Create the snapshot's record, and return the bytes that are stored under its key.

        These are the bytes of an earlier record if one exists and was not replaced.
        """
        exchange = self._context.exchange
        stored = None
        for _ in range(REPLACEMENTS):
            if await exchange.put_snapshot(record):
                return record.to_bytes()
            # A record exists: from an attempt whose answer was lost, or from an earlier process.
            stored = await exchange.snapshot(record.round, record.learner)
            if not record.steps or stored is None or await self._can_merge(record.round, stored):
                break
            # That snapshot is unusable, and the round might wait for ever for a usable one.
            await exchange.delete((record.key,))
        return stored

    async def _can_merge(self, round_number: int, snapshot: bytes) -> bool:
        """Whether an aggregator would accept this learner's stored snapshot, with its payload."""
        run = self._context.run
        run_id = self._context.exchange.run_id
        base_version = run.schedule.version(round_number) - 1
        try:
            record = self._context.exchange.types.snapshot.from_bytes(snapshot)
            expect_key(record, layout.snapshot_key(round_number, self._context.learner))
            if judge(record, digest=run.digest, base_version=base_version, run_id=run_id):
                return False
            delta = run.fragments[run.schedule.fragment(round_number)].delta
            return await self._context.payloads.fetch(record.payload, delta) is not None
        except ProtocolError:
            return False


def _published(outgoing: Outgoing, record: SnapshotRecord) -> SnapshotPublished:
    return SnapshotPublished(
        round=record.round,
        fragment=outgoing.fragment,
        steps=record.steps,
        tokens=record.tokens,
        nbytes=record.payload.size,
        seconds=perf_counter() - outgoing.started,
        final=record.final,
    )
