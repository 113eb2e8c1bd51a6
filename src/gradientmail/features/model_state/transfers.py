"""Uploads this node's copies of the model's state, and downloads those that rounds have accepted.

Both happen beside the rounds, so a large state does not lengthen the sync interval. A snapshot only
names the last copy that is stored, as an *offer*.
"""

import asyncio
import math
from contextlib import suppress
from dataclasses import replace
from functools import partial

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.payload_cache import PayloadCache
from gradientmail.core.exchange.records import Manifest, StateRecord
from gradientmail.core.exchange.sealing import PayloadBuffer
from gradientmail.core.learner.shared_state import SharedState, StateCopy
from gradientmail.core.syncer.context import Context
from gradientmail.core.syncer.polling.commit_log import CommitLog
from gradientmail.errors import PayloadCorrupt
from gradientmail.features.model_state.stored_state import (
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
    """Moves the model's state between ``SharedState`` and the mailbox. On the background thread."""

    def __init__(self, context: Context, shared_state: SharedState, woken: Signal) -> None:
        """``woken`` is set whenever the shared state has changed."""
        self._context = context
        self._shared_state = shared_state
        self._woken = woken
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

    async def upload(self) -> None:
        """Store each copy that the learner queues, until cancelled."""
        context = self._context
        copies = self._shared_state.state_copies
        while True:
            woken = self._woken.next
            while copies:
                await context.attempt("state", self._store_copies, context.poller.next_round)
            await woken.wait()

    async def _store_copies(self) -> None:
        """Store the newest copy, which holds all that the older ones do."""
        copies = self._shared_state.state_copies
        async with self._uploading:
            while copies:
                if len(copies) == 1:
                    await self._store(copies[0])
                copies.popleft()
                self._attempted.set()

    async def _store(self, copy: StateCopy) -> None:
        self._shared_state.is_storing_state = not self._has_failed
        try:
            unsealed = await self._context.offload(self._packed, copy)
            sealed = await self._payloads.seal(
                unsealed, partial(layout.state_blob_key, copy.number)
            )
            payload = await self._payloads.store(sealed)
        except Exception:
            self._has_failed = True
            self._attempted.set()
            raise
        finally:
            self._shared_state.is_storing_state = False
        record = StateRecord(payload.ref, self._context.learner)
        self._own = await self._context.offload(StoredState.of, record, payload)
        self._has_failed = False
        self._retries_until = math.inf

    def _packed(self, copy: StateCopy) -> PayloadBuffer:
        unchanged = copy.base.arrays() if copy.base else {}
        return packed({**unchanged, **copy.arrays}, self._context.memory.take)

    async def await_upload(self, *, is_final: bool) -> None:
        """Before a snapshot, wait for an upload that is quick, or the last."""
        clock = self._context.clock
        copies = self._shared_state.state_copies
        while copies and self._may_wait(is_final=is_final):
            await wait_or_sleep(clock, 0.2, self._attempted.next)
        if is_final and not self._shared_state.signal:
            with suppress(Exception):  # ``upload`` reports it, and may be pausing before a retry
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
            return is_final or shared_state.state_copies[-1].nbytes <= QUICK_BYTES
        if is_final:
            self._retries_until = min(self._retries_until, now + shared_state.max_wait / 2)
        return is_final and now < self._retries_until

    def is_refused(self) -> bool:
        """Whether a copy could not be stored, and no other node's has taken its place since."""
        copies = self._shared_state.state_copies
        if not (copies and self._has_failed):
            return False
        newest = self._shared_state.state
        if newest is None or newest is copies[-1].base:
            return True
        return newest.record.learner == self._context.learner

    def offer(self) -> StateRecord | None:
        """Return what the next snapshot offers."""
        return self._own.record if self._own else None

    async def download(self) -> None:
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
        if shared_state.keeps_state_local:
            return
        async with self._downloading:
            manifest = context.run.manifest
            known = shared_state.state
            new = await download_state(manifest, context.poller.commit_log, self._payloads, known)
            if new is not None and new is not known:
                if self._own is not None and self._own.record.number <= new.record.number:
                    self._own = None
                await context.memory.set_aside(new.payload)
                shared_state.state = new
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
