"""Pauses a node by holding back its requests, and deleting its lease.

To the protocol, that is a node which has frozen until its lease has expired. So the other nodes
take over its rounds and its data, and it may continue at any time.
"""

import asyncio
from collections.abc import Awaitable, Callable

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.exchange import Exchange
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.wrapped import Call, WrappedMailbox


class Gate(WrappedMailbox):
    """A wrapper in which calls wait while the node is paused. Used on the background thread."""

    def __init__(self, mailbox: Mailbox) -> None:
        super().__init__(mailbox)
        self._is_open = asyncio.Event()
        self._is_open.set()
        self._heartbeat = asyncio.Lock()
        """Held while a heartbeat is written."""

    async def around[T](self, call: Call, act: Callable[[], Awaitable[T]]) -> T:
        """Make the call once the gate is open."""
        await self._is_open.wait()
        if call.operation == "put_if_absent" and layout.parse_beat_key(call.key):
            async with self._heartbeat:
                return await act()
        return await act()

    async def pause(self, learner: str, token: str) -> None:
        """Close the gate, and delete the heartbeats of the process with this ``token``."""
        self._is_open.clear()
        exchange = Exchange(self.inner)
        async with self._heartbeat:  # or it could arrive after the listing
            for key in await exchange.keys(layout.beats_prefix(learner)):
                beat = await exchange.beat(key)
                if beat is not None and beat.token == token:
                    await exchange.delete([key])

    def open(self) -> None:
        """Let the calls go on. The caller then renews the lease."""
        self._is_open.set()
