"""Incremental (*thin*) commits: a round uploads only its quantized update, to save bandwidth.

The full parameters are uploaded only occasionally (``full_versions``), and the outer optimizer's
state never is.

The aggregator also *holds back* its own pseudo-gradients (deltas): it does not upload them, since
it merges them itself. Their records are stored, marked as ``kept``, and tell the other nodes that a
round is due. Another aggregator treats such a record as a snapshot that has not arrived yet. So a
node uploads what it has held back when it loses the role or gets a stop signal. If it dies, only
its own steps in those pseudo-gradients are lost.
"""

import asyncio
from functools import partial
from typing import override

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.payload import sha256_hex
from gradientmail.core.exchange.records import RoundRecord, Update
from gradientmail.core.exchange.sealing import Payload, Sealed
from gradientmail.core.learner.shared_state import Outgoing, SharedState
from gradientmail.core.syncer.commits import ComputedStep, SentDelta, StoredStep
from gradientmail.core.syncer.context import Context
from gradientmail.core.syncer.own_deltas import OwnDeltas
from gradientmail.features.incremental.full_versions import FullVersionUploader
from gradientmail.features.incremental.storage import ThinStorage
from gradientmail.features.timing.prefetch import PrefetchingCommits
from gradientmail.utils.daemon_calls import all_ended


class ThinCommits(PrefetchingCommits):
    """Incremental commits: the aggregator uploads only a quantized update for each round.

    It keeps the outer state and its own pseudo-gradients in memory.
    """

    stores_outer = False

    def __init__(
        self,
        context: Context,
        own_deltas: OwnDeltas,
        *,
        storage: ThinStorage,
        shared_state: SharedState,
    ) -> None:
        super().__init__(context, own_deltas)
        self._shared_state = shared_state
        self._held_back: dict[int, tuple[Sealed, Payload]] = {}
        """By round, the deltas that are not uploaded."""
        self._full_versions = FullVersionUploader(context, storage)
        self._uploading = asyncio.Lock()

    # Deltas

    def uploads_finals(self) -> bool:
        """Unquantized deltas of a whole flush would take as much memory as the model."""
        return not self._context.run.fragments[0].is_quantized or bool(self._shared_state.signal)

    @override
    def release_before(self, open_round: int) -> None:
        super().release_before(open_round)
        for closed in [number for number in self._held_back if number < open_round]:
            del self._held_back[closed]

    def _holds_back(self, *, final: bool) -> bool:
        """Whether this node will merge a delta itself. After a signal, it may be killed first."""
        can_hold_back = not self.uploads_finals() if final else not self._shared_state.signal
        return self._own_deltas.merges_them and can_hold_back

    async def before_snapshot(self, *, final: bool) -> None:
        """Upload the held-back deltas that need it, retrying each until its round closes."""
        own_deltas = self._own_deltas
        if self._holds_back(final=final):
            return
        if self._shared_state.signal and self._held_back:
            own_deltas.finals_sent.clear()  # the signal may have come during a flush
        while self._held_back:
            await own_deltas.retry_while_open(min(self._held_back), self._upload_held_back)
            self.release_before(self._context.poller.next_round)

    async def send_delta(self, outgoing: Outgoing, sealed: Sealed, *, is_finite: bool) -> SentDelta:
        """Hold the delta back if this node will merge it; otherwise upload it."""
        if not (is_finite and self._holds_back(final=outgoing.final)):
            return await super().send_delta(outgoing, sealed, is_finite=is_finite)
        payload = self._context.payloads.hold(sealed.ref, sealed.buffer, sealed.layout)
        self._held_back[outgoing.round] = sealed, payload
        return SentDelta(payload, {"kept": True})

    async def _upload_held_back(self) -> None:
        async with self._uploading:
            while self._held_back:
                round_number = min(self._held_back)
                sealed, _ = self._held_back[round_number]
                await self._context.store(sealed)
                self._held_back.pop(round_number, None)

    # Commits

    async def store(self, round_number: int, step: ComputedStep) -> StoredStep:
        """Upload the update, and hold the parameters and the outer state in memory."""
        context = self._context
        update, theta = await all_ended(
            (
                self._upload(round_number, step.payloads["update"]),
                self._hold_theta(round_number, step),
            )
        )
        # No other node ever reads the outer state, so it only needs a unique name.
        name = sha256_hex(theta.ref.sha256.encode())
        key_of = partial(layout.round_blob_key, round_number)
        outer = context.payloads.hold_unstored(step.payloads["outer"], key_of, name)
        fragment = context.run.schedule.fragment(round_number)
        whole = self._full_versions.newest(fragment)
        if step.clamped:  # an update cannot represent clamping
            await self._full_versions.store(fragment, theta)
            whole = context.run.schedule.version(round_number)
        fields = {"whole": whole, "older_whole": self._full_versions.older(fragment)}
        return StoredStep(theta, outer, Update(update.ref, theta.ref.sha256), fields)

    async def _hold_theta(self, round_number: int, step: ComputedStep) -> Payload:
        payloads = self._context.payloads
        theta = step.payloads["theta"]
        key_of = partial(layout.round_blob_key, round_number)
        return payloads.hold_unstored(theta, key_of, await payloads.sha256(theta.buffer))

    def after_commit(self, record: RoundRecord, theta: Payload, *, is_ending: bool) -> None:
        """Start to upload the commit in full, if the fragment is due for that."""
        self._full_versions.begin_if_due(record, theta, is_ending=is_ending)

    def yield_uplink(self) -> None:
        """Cancel the upload of a full version."""
        self._full_versions.cancel()
