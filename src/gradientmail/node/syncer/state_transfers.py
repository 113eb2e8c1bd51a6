"""Uploads this node's copies of the model's state, and downloads those that rounds have accepted.

Both happen beside the rounds, so a large state does not lengthen the sync interval. A snapshot only
names the last copy that is stored, as an *offer*.
"""

import asyncio
from dataclasses import replace
from functools import partial

from gradientmail.errors import PayloadCorrupt
from gradientmail.exchange import layout
from gradientmail.exchange.payload_cache import PayloadCache
from gradientmail.exchange.records import Manifest, StateRecord
from gradientmail.exchange.sealing import PayloadBuffer
from gradientmail.node.learner.shared_state import SharedState, StateCopy
from gradientmail.node.stored_state import StoredState, newest_state, packed, read_state
from gradientmail.node.syncer.context import Context
from gradientmail.node.syncer.polling.commit_log import CommitLog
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
        self._may_wait_until: float | None = None
        self._attempted = Signal()
        self._downloading = asyncio.Lock()

    async def upload(self) -> None:
        """Store each copy that the learner queues, until cancelled."""
        context = self._context
        copies = self._shared_state.state_copies
        while True:
            woken = self._woken.next
            while copies:
                if not await context.attempt("state", self._store, context.poller.next_round):
                    continue
                copies.popleft()
                self._attempted.set()
            await woken.wait()

    async def _store(self) -> None:
        copy, *newer = self._shared_state.state_copies
        if newer:
            return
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

    def _packed(self, copy: StateCopy) -> PayloadBuffer:
        unchanged = copy.base.arrays() if copy.base else {}
        return packed({**unchanged, **copy.arrays}, self._context.memory.take)

    async def await_upload(self, *, is_final: bool) -> None:
        """Before a snapshot, wait for an upload that is quick, or the last."""
        clock = self._context.clock
        copies = self._shared_state.state_copies
        while copies and not self._has_failed and (is_final or copies[-1].nbytes <= QUICK_BYTES):
            if self._shared_state.signal and self._may_wait_until is None:
                timeout = self._context.settings.stop_timeout or 4 * AFTER_SIGNAL_SECONDS
                self._may_wait_until = clock.now() + timeout / 4
            if self._may_wait_until is not None and clock.now() > self._may_wait_until:
                break
            await wait_or_sleep(clock, 0.2, self._attempted.next)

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
