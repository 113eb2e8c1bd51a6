"""Shares the upload of a run's initial parameters among the nodes that hold them.

The creator lists the payloads that it wants. It and every waiting node with the same bytes then
claim one payload after the other, so that a quicker link takes more. Last, the creator uploads what
is still missing beside its claimant, which may be slow or dead. Claims only save time.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager

from gradientmail.clock import Clock
from gradientmail.events import Callback, Uploading
from gradientmail.exchange import layout
from gradientmail.exchange.exchange import Exchange
from gradientmail.exchange.records import Ref, Wanted
from gradientmail.exchange.sealing import Payload, Sealed
from gradientmail.syncer.joining import reporting


class FirstUpload:
    """One node's part in uploading ``refs``. Used on the loop's thread."""

    def __init__(
        self,
        exchange: Exchange,
        refs: tuple[Ref, ...],
        clock: Clock,
        poll: float,
        announce: Callback,
    ) -> None:
        self._exchange, self._refs, self._announce = exchange, refs, announce
        self._clock, self._poll, self._began = clock, poll, clock.now()
        self.stored: set[str] = set()
        """The initial payloads at the last listing, and this node's since."""

    def reporting(self) -> AbstractContextManager[None]:
        """Report how far all nodes have come, until the block ends."""

        def report(_: float) -> None:
            sent = sum(ref.size for ref in self._refs if ref.key in self.stored)
            total, seconds = sum(ref.size for ref in self._refs), self._clock.now() - self._began
            self._announce(Uploading(sent_bytes=sent, total_bytes=total, seconds=seconds))

        return reporting(self._clock, report)

    async def list(self) -> None:
        """Update ``stored``."""
        self.stored = set(await self._exchange.keys(layout.BLOBS_INIT))

    async def _claim(self, ref: Ref) -> bool:
        """Whether this node is the first to take the payload on."""
        return await self._exchange.mailbox.put_if_absent(
            f"{layout.UPLOADS}{ref.blob.index:03}", b""
        )

    async def _race(self, sealed: Sealed) -> None:
        """Upload a payload, unless another node stores it or creates the run first."""

        async def is_needed() -> bool:
            await self.list()
            return sealed.ref.key not in self.stored and not await self._exchange.manifest()

        async def watch() -> None:
            await self._clock.sleep(self._poll)
            while await is_needed():
                await self._clock.sleep(self._poll)

        if not await is_needed():
            return
        tasks = [asyncio.ensure_future(one) for one in (self.upload(sealed), watch())]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            next(task for task in tasks if task.done()).result()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def upload(self, sealed: Sealed) -> None:
        """Upload a payload. One that is there already is checked."""
        await self._exchange.store(sealed)
        self.stored.add(sealed.ref.key)

    async def lead(self, seal: Callable[[int], Awaitable[Sealed]]) -> None:
        """The creator's part. It ends early if another node creates the run."""
        await self.clear()
        await self.list()
        old, others = set(self.stored), list[int]()  # a dead creator's payloads may be damaged
        await self._exchange.mailbox.put_if_absent(layout.WANTED, Wanted(self._refs).to_bytes())
        for index, ref in enumerate(self._refs):
            if await self._claim(ref) or ref.key in old:
                await self.upload(await seal(index))
                await self.list()
                if await self._exchange.manifest():
                    return
            else:
                others.append(index)
        for index in others:
            if self._refs[index].key not in self.stored:
                await self._race(await seal(index))

    async def contribute(self, sealed: Sealed) -> Payload | None:
        """A waiting node's part, for one fragment. Returns its parameters if they are wanted."""
        if sealed.ref not in self._refs:
            return None
        if await self._claim(sealed.ref):
            with self.reporting():
                await self._race(sealed)
        return self._exchange.hold(sealed.ref, sealed.buffer, sealed.layout)

    async def clear(self) -> None:
        """Delete the list and the claims."""
        await self._exchange.delete(await self._exchange.keys(layout.UPLOADS))
