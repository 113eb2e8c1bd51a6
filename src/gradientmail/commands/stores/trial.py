"""The temporary folder in which ``doctor`` tests a store."""

import asyncio
import math
import secrets
from collections.abc import Awaitable, Buffer, Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any

from gradientmail.errors import MailboxUnavailable
from gradientmail.mailbox.base import Mailbox

PAUSE_SECONDS = 0.5
"""Seconds to wait before retrying a call to an unavailable store."""


class StoreTrial:
    """The operations of a mailbox below ``doctor-{random}/``, which no node reads.

    Writes go to one instance of the store and reads to another, so that a cache in one cannot hide
    a fault. Each call is retried until the store answers: the caller sets the time limit.
    """

    def __init__(self, writer: Mailbox, reader: Mailbox) -> None:
        self.writer = writer
        self.reader = reader
        self.folder = f"doctor-{secrets.token_hex(6)}/"
        self.has_written = False
        self.failures: list[str] = []
        """The message of each failure that caused a retry."""
        self.failing_seconds = 0.0
        """The time from the last answer to the last failure, if that came later."""
        self.running: set[asyncio.Future[Any]] = set()
        """Calls that the store has not answered yet, including those of checks that timed out."""
        self._clock = asyncio.get_running_loop().time
        self._answered_at = -math.inf

    async def put(self, name: str, data: Buffer, by: Mailbox | None = None) -> bool:
        """Create ``name``. After a failure, an existing object is not written again.

        That retry could fail as well: some stores take only one write a second to a key.
        """
        box = by or self.writer
        key = self.folder + name
        self.has_written = True

        async def attempt() -> bool:
            try:
                return await box.put_if_absent(key, data)
            except MailboxUnavailable as error:
                found = await box.get(key)
                if found is None:
                    raise
                self.failures.append(str(error))
                return memoryview(found) == data

        return await self.until_answered(attempt)

    async def get(self, name: str) -> memoryview | None:
        """Read ``name``."""
        found = await self.until_answered(lambda: self.reader.get(self.folder + name))
        return None if found is None else memoryview(found)

    async def list(self, prefix: str = "", *, after: str = "") -> Sequence[str]:
        """The names that begin with ``prefix`` and sort after ``after``."""
        start = self.folder + after if after else ""
        keys = await self.until_answered(
            lambda: self.reader.list(self.folder + prefix, after=start)
        )
        return [key.removeprefix(self.folder) for key in keys]

    async def delete(self, names: Iterable[str]) -> None:
        """Delete these names."""
        keys = [self.folder + name for name in names]
        await self.until_answered(lambda: self.writer.delete(keys))

    async def until_answered[T](self, call: Callable[[], Awaitable[T]]) -> T:
        """Retry a call until the store answers. A call outlives a cancelled caller."""
        while True:
            running = asyncio.ensure_future(call())
            self.running.add(running)
            running.add_done_callback(self._ended)
            try:
                result = await asyncio.shield(running)
                self._answered_at = self._clock()
                self.failing_seconds = 0.0
                return result
            except MailboxUnavailable as error:
                self.failing_seconds = self._clock() - self._answered_at
                self.failures.append(str(error))
                await asyncio.sleep(PAUSE_SECONDS)

    def _ended(self, call: asyncio.Future[Any]) -> None:
        self.running.discard(call)
        if not call.cancelled():
            call.exception()  # or asyncio would log it as never retrieved

    async def clean(self, max_wait: float) -> bool:
        """Delete the folder's objects for as long as they become fewer; return whether all went.

        Raises ``TimeoutError`` if the store does not answer a listing within ``max_wait`` seconds.
        """
        if self.running:  # their objects would appear after the cleanup
            await asyncio.wait(self.running, timeout=max_wait)
        before = math.inf
        left = await asyncio.wait_for(self.list(), max_wait)
        while 0 < len(left) < before:
            before = len(left)
            with suppress(TimeoutError):
                await asyncio.wait_for(self.delete(left), max_wait)
            left = await asyncio.wait_for(self.list(), max_wait)
        return not left and not self.running
