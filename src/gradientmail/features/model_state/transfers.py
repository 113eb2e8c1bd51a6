"""Uploads this node's copies of the model's state, and downloads those that rounds have accepted.

Both happen beside the rounds, so a large state does not lengthen the sync interval. A snapshot only
names the last copy that is stored, as an *offer*.
"""

import asyncio
import math
from contextlib import suppress
from dataclasses import replace
from functools import partial

from gradientmail.core.exchange.payload_cache import PayloadCache
from gradientmail.core.exchange.records import Fields, Manifest
from gradientmail.core.exchange.sealing import PayloadBuffer
from gradientmail.core.learner.shared_state import Outgoing, SharedState
from gradientmail.core.syncer.context import Context
from gradientmail.core.syncer.polling.commit_log import CommitLog
from gradientmail.core.syncer.tasks import Tasks
from gradientmail.errors import PayloadCorrupt
from gradientmail.features.model_state.fields import StateRecord
from gradientmail.features.model_state.keys import state_blob_key
from gradientmail.features.model_state.stored_state import (
    StateCopy,
    StateQueue,
    StoredState,
    newest_state,
    packed,
    read_state,
)
from gradientmail.utils.clock import Signal, wait_or_sleep

QUICK_BYTES = 2**16
"""Any snapshot waits for the upload of a state of at most this size, and a final one for any."""
AFTER_SIGNAL_SECONDS = 5.0
"""After a signal it waits this long at most, or for a quarter of the ``stop_timeout``."""


class StateTransfers:
    """Moves the model's state between a ``StateQueue`` and the mailbox, in the background."""

    def __init__(self, context: Context, shared_state: SharedState, queue: StateQueue) -> None:
        self._queue = queue
        self._context = context
        self._shared_state = shared_state
        self._payloads = replace(context.payloads, compressed=False)
        self._own: StoredState | None = None
        """This node's last copy that is stored, until the run has decided on it."""
        self._has_failed = False
        self._may_wait_until = math.inf
        self._retries_until = math.inf
        """The time until which a final snapshot waits for an upload that keeps failing."""
        self._uploading = asyncio.Lock()
        self._attempted = Signal()
        self._downloading = asyncio.Lock()

    def start(self, tasks: Tasks) -> None:
        """Start the uploads and the downloads."""
        tasks.start_endless(self._upload())
        tasks.start_endless(self._download())

    def snapshot_fields(self, _upload_seconds: float | None) -> Fields:
        """Offer this node's last stored copy, or report that the mailbox has refused it."""
        return {"state": self._own.record if self._own else None, "lacks_state": self._is_refused()}

    async def _upload(self) -> None:
        """Store each copy that the learner queues, until cancelled."""
        context = self._context
        copies = self._queue.copies
        while True:
            woken = self._context.woken.next
            while copies:
                await context.attempt("state", self._store_copies, context.poller.next_round)
            await woken.wait()

    async def _store_copies(self) -> None:
        """Store the newest copy, which holds all that the older ones do."""
        copies = self._queue.copies
        async with self._uploading:
            while copies:
                if len(copies) == 1:
                    await self._store(copies[0])
                copies.popleft()
                self._attempted.set()

    async def _store(self, copy: StateCopy) -> None:
        self._queue.is_storing = not self._has_failed
        try:
            unsealed = await self._context.offload(self._packed, copy)
            sealed = await self._payloads.seal(unsealed, partial(state_blob_key, copy.number))
            payload = await self._payloads.store(sealed)
        except Exception:
            self._has_failed = True
            self._attempted.set()
            raise
        finally:
            self._queue.is_storing = False
        record = StateRecord(payload.ref, self._context.learner)
        self._own = await self._context.offload(StoredState.of, record, payload)
        self._has_failed = False
        self._retries_until = math.inf

    def _packed(self, copy: StateCopy) -> PayloadBuffer:
        unchanged = copy.base.arrays() if copy.base else {}
        return packed({**unchanged, **copy.arrays}, self._context.memory.take)

    async def before_upload(self, outgoing: Outgoing) -> None:
        """Before a snapshot, wait for an upload that is quick, or the last."""
        is_final = outgoing.final
        clock = self._context.clock
        copies = self._queue.copies
        while copies and self._may_wait(is_final=is_final):
            await wait_or_sleep(clock, 0.2, self._attempted.next)
        if is_final and not self._shared_state.signal:
            with suppress(Exception):  # ``_upload`` reports it, and may be pausing before a retry
                await self._store_copies()

    def _may_wait(self, *, is_final: bool) -> bool:
        """A final snapshot may end the run, so it also waits for retries.

        It goes out before the node gives up, since the run should at least get the weights.
        """
        shared_state = self._shared_state
        now = self._context.clock.now()
        if shared_state.signal:
            timeout = self._context.settings.stop_timeout or 4 * AFTER_SIGNAL_SECONDS
            self._may_wait_until = min(self._may_wait_until, now + timeout / 4)
        if now > self._may_wait_until:
            return False
        if not self._has_failed:
            return is_final or self._queue.copies[-1].nbytes <= QUICK_BYTES
        if is_final:
            self._retries_until = min(self._retries_until, now + shared_state.max_wait / 2)
        return is_final and now < self._retries_until

    def _is_refused(self) -> bool:
        """Whether a copy could not be stored, and no other node's has taken its place since."""
        copies = self._queue.copies
        if not (copies and self._has_failed):
            return False
        newest = self._queue.newest
        if newest is None or newest is copies[-1].base:
            return True
        return newest.record.learner == self._context.learner

    async def _download(self) -> None:
        """Pass each version that the run accepts to the learner, until cancelled."""
        context = self._context
        while True:
            changed = context.poller.changed.next
            if await context.attempt("state", self.bring_newest, context.poller.next_round):
                await changed.wait()

    async def bring_newest(self) -> None:
        """Pass the newest version to the learner. Raises ``PayloadCorrupt`` if it is damaged."""
        context = self._context
        shared_state = self._shared_state
        async with self._downloading:
            manifest = context.run.manifest
            known = self._queue.newest
            new = await download_state(manifest, context.poller.commit_log, self._payloads, known)
            if new is not None and new is not known:
                if self._own is not None and self._own.record.number <= new.record.number:
                    self._own = None
                await context.memory.set_aside(new.payload)
                self._queue.newest = new
                shared_state.notify_learner()

    def release(self) -> None:
        """Release the payload."""
        self._own = None


async def download_state(
    manifest: Manifest,
    commit_log: CommitLog,
    payloads: PayloadCache,
    known: StoredState | None = None,
) -> StoredState | None:
    """Return the newest version, or ``known`` if there is none newer.

    If garbage collection deletes it meanwhile, a later record names another.
    """
    while True:
        record = newest_state(manifest, commit_log.history.values())
        if record is None or (known is not None and record.number <= known.record.number):
            return known
        try:
            return await read_state(payloads, record)
        except PayloadCorrupt:
            await commit_log.catch_up()
            if newest_state(manifest, commit_log.history.values()) == record:
                raise
