"""Makes a small model's payloads larger on the wire, for ``race.py``.

A real model's payloads dwarf the headers of requests. On a link that is scaled down with the model,
the headers would take a third of the bandwidth. Padding the payloads, on a link that is quicker by
the same factor, leaves the time of a payload as it is, and shrinks only that of the headers.
"""

import sys
from collections.abc import Awaitable, Buffer, Callable

from gradientmail.core.exchange.layout import BLOBS
from gradientmail.mailbox.base import Mailbox, get_at_most
from gradientmail.mailbox.description import StoreDescription, description_of
from gradientmail.mailbox.wrapped import Call, WrappedMailbox


class PaddedMailbox(WrappedMailbox):
    """Stores ``copies`` of each payload in its object. Other objects pass unchanged."""

    def __init__(self, inner: Mailbox, copies: int) -> None:
        """Wrap ``inner``."""
        super().__init__(inner)
        self._copies = copies

    def describe_store(self) -> StoreDescription:
        """What ``inner`` says about itself."""
        return description_of(self.inner)

    async def around[T](self, _call: Call, act: Callable[[], Awaitable[T]]) -> T:
        """Pass a call on."""
        return await act()

    async def put_if_absent(self, key: str, data: Buffer, /) -> bool:
        """Upload all copies."""
        padded = bytes(data) * self._copies if key.startswith(BLOBS) else data
        return await self.inner.put_if_absent(key, padded)

    async def get(self, key: str, /) -> Buffer | None:
        """Download all copies, and return the first."""
        if not key.startswith(BLOBS):
            return await self.inner.get(key)
        padded = await get_at_most(self.inner, key, sys.maxsize)
        if padded is None:
            return None
        view = memoryview(padded)
        return bytes(view[: view.nbytes // self._copies])
