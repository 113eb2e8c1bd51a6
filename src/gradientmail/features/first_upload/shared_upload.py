"""Splits the upload of a run's initial parameters among the nodes that hold them.

The node that creates the run (the *creator*) stores a list of the payloads that it needs. The
creator and every waiting node with the same bytes then claim one payload at a time, so that a
faster link uploads more. Finally the creator uploads whatever is still missing, even if another
node has claimed it, since that node may be slow or dead. Claims only save time; correctness does
not depend on them.
"""

import asyncio
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from typing import Annotated

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.exchange import Exchange
from gradientmail.core.exchange.fields import annotated, sequence
from gradientmail.core.exchange.payload_cache import PayloadCache
from gradientmail.core.exchange.records import MANIFEST_LIMIT, Record, Ref
from gradientmail.core.exchange.sealing import Payload, Sealed
from gradientmail.core.syncer.run_creation import Draft, InitialUpload, Seal, upload_in_turn
from gradientmail.core.syncer.run_discovery import reporting
from gradientmail.core.syncer.settings import Settings
from gradientmail.errors import ProtocolError
from gradientmail.events import Callback, Uploading
from gradientmail.features.first_upload.keys import UPLOADS, WANTED
from gradientmail.mailbox.base import get_at_most
from gradientmail.utils.clock import Clock

CHECKED_BYTES = 2**20
"""Nodes share the initial upload if a fragment has at least this many bytes."""


@dataclass(frozen=True)
class Wanted(Record):
    """Lists the initial weights that a run's creator is about to upload.

    Other nodes that hold the same weights use it to help with the upload.
    """

    most_bytes = MANIFEST_LIMIT
    init: Annotated[tuple[Ref, ...], sequence(annotated(Ref))]


async def read_wanted(exchange: Exchange) -> Wanted | None:
    """What the run's creator is uploading; None if that is absent or unreadable."""
    with suppress(ProtocolError):
        data = await get_at_most(exchange.mailbox, WANTED, MANIFEST_LIMIT)
        return None if data is None else Wanted.from_bytes(data)
    return None


class FirstUpload:
    """One node's part in uploading a new run's initial parameters, the payloads in ``refs``.

    The node that creates the run calls ``lead``, and nodes with the same weights ``contribute``.
    Used on the background thread.
    """

    def __init__(
        self,
        exchange: Exchange,
        payloads: PayloadCache,
        refs: tuple[Ref, ...],
        clock: Clock,
        poll: float,
        emit: Callback,
    ) -> None:
        self._exchange = exchange
        self._payloads = payloads
        self._refs = refs
        self._emit = emit
        self._clock = clock
        self._poll = poll
        self._began = clock.now()
        self.stored: set[str] = set()
        """The initial payloads in the last listing, plus this node's uploads since then."""

    def reporting(self) -> AbstractContextManager[None]:
        """Report the upload progress of all nodes until the block ends."""

        def report(_: float) -> None:
            sent = sum(ref.size for ref in self._refs if ref.key in self.stored)
            total = sum(ref.size for ref in self._refs)
            seconds = self._clock.now() - self._began
            self._emit(Uploading(sent_bytes=sent, total_bytes=total, seconds=seconds))

        return reporting(self._clock, report)

    async def list(self) -> None:
        """List the initial payloads in the mailbox, and note them in ``stored``."""
        self.stored = set(await self._exchange.keys(layout.BLOBS_INIT))

    async def _claim(self, ref: Ref) -> bool:
        """Claim the payload, and return whether this node was the first to do so."""
        return await self._exchange.mailbox.put_if_absent(f"{UPLOADS}{ref.blob.index:03}", b"")

    async def _race(self, sealed: Sealed) -> None:
        """Upload a payload, unless another node stores it or creates the run first."""

        async def is_needed() -> bool:
            await self.list()
            return sealed.ref.key not in self.stored and not await self._exchange.manifest()

        async def until_unneeded() -> None:
            await self._clock.sleep(self._poll)
            while await is_needed():
                await self._clock.sleep(self._poll)

        if not await is_needed():
            return
        tasks = [
            asyncio.ensure_future(self.upload(sealed)),
            asyncio.ensure_future(until_unneeded()),
        ]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            first = next(task for task in tasks if task.done())
            first.result()  # raises its error
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def upload(self, sealed: Sealed) -> None:
        """Upload a payload. If it already exists, verify it."""
        await self._payloads.store(sealed)
        self.stored.add(sealed.ref.key)

    async def lead(self, seal: Seal) -> None:
        """As the creator, get all payloads stored, unless another node creates the run first."""
        await self.clear()
        await self.list()
        old = set(self.stored)  # a dead creator's payloads may be damaged
        claimed_by_others: list[int] = []
        await self._exchange.mailbox.put_if_absent(WANTED, Wanted(self._refs).to_bytes())
        for index, ref in enumerate(self._refs):
            if await self._claim(ref) or ref.key in old:
                await self.upload(await seal(index))
                await self.list()
                if await self._exchange.manifest():
                    return
            else:
                claimed_by_others.append(index)
        for index in claimed_by_others:
            if self._refs[index].key not in self.stored:
                await self._race(await seal(index))

    async def contribute(self, sealed: Sealed) -> Payload | None:
        """Upload a wanted fragment, unless it is claimed. Return it; None if it is not wanted."""
        if sealed.ref not in self._refs:
            return None
        if await self._claim(sealed.ref):
            with self.reporting():
                await self._race(sealed)
        return self._payloads.hold(sealed.ref, sealed.buffer, sealed.layout)

    async def clear(self) -> None:
        """Delete the list and the claims."""
        await self._exchange.delete(await self._exchange.keys(UPLOADS))


def shared_upload(
    exchange: Exchange,
    payloads: PayloadCache,
    draft: Draft,
    settings: Settings,
    clock: Clock,
    emit: Callback,
) -> InitialUpload:
    """Return the creator's upload. It reports progress, and other nodes help with a large model."""
    largest = max(buffer.nbytes for buffer in draft.buffers)

    async def upload(refs: tuple[Ref, ...], seal: Seal) -> None:
        own_part = FirstUpload(exchange, payloads, refs, clock, settings.poll_interval, emit)
        with own_part.reporting():
            if largest < CHECKED_BYTES:
                await upload_in_turn(own_part.upload, refs, seal)
            else:
                await own_part.lead(seal)
                await own_part.clear()

    return InitialUpload(exchange, payloads, draft, upload)
