"""Connects many nodes to one in-memory store, each over its own simulated link.

Delays are measured on the running event loop's clock (see ``gradientmail.testing.virtual_time``).
Random choices depend only on the store's seed and on the order in which its views were made, so a
simulation is reproducible.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from random import Random
from typing import override

from gradientmail.errors import MailboxUnavailable
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.memory import MemoryMailbox
from gradientmail.mailbox.wrapped import Call, WrappedMailbox
from gradientmail.testing.faults import received_bytes
from gradientmail.testing.virtual_time import passing


@dataclass(frozen=True, slots=True)
class Connection:
    """How a node reaches the store."""

    latency_seconds: float = 0.0
    """The one-way latency in seconds."""
    jitter_seconds: float = 0.0
    """The largest extra delay in each direction, drawn uniformly."""
    bytes_per_second: float = math.inf
    """The transfer rate of each call; calls do not slow each other down."""
    failures: float = 0.0
    """The fraction of calls that fail. Half of these fail after the store has acted."""
    timeout_seconds: float = 5.0
    """Seconds until a call fails while the connection is cut."""


class SimulatedMailbox(WrappedMailbox):
    """One node's view of the store. All its attributes may be changed at any time."""

    def __init__(self, inner: Mailbox, connection: Connection, random: Random) -> None:
        """``SimulatedStore.view`` makes these."""
        super().__init__(inner)
        self.connection = connection
        self.connected = True
        """False simulates a partition: both requests and responses are lost."""
        self._random = random
        self._running = asyncio.Event()
        self.resume()

    def pause(self) -> None:
        """Stop every call of this node where it is."""
        self._paused = True
        self._running.clear()

    def resume(self) -> None:
        """Resume this node's calls."""
        self._paused = False
        self._running.set()

    @override
    async def around[T](self, call: Call, act: Callable[[], Awaitable[T]]) -> T:
        """Make the call with delays. Either the request or the response may be lost."""
        draw = self._random.random() / max(self.connection.failures, 1e-300)
        await self._way(call.sent)
        if draw < 0.5 or self._paused or not self.connected:
            await self._hinder(call, lost=draw < 0.5)
        result = await act()
        await self._way(received_bytes(call, result))
        if draw < 1 or self._paused or not self.connected:
            await self._hinder(call, lost=draw < 1)
        return result

    def _way(self, nbytes: int) -> Awaitable[None]:
        """Wait while a message of ``nbytes`` travels one way.

        This is the most frequent wait of a simulation, so it avoids the overhead of a coroutine.
        """
        link = self.connection
        jitter = link.jitter_seconds * self._random.random()
        return passing(link.latency_seconds + jitter + nbytes / link.bytes_per_second)

    async def _hinder(self, call: Call, *, lost: bool) -> None:
        """Wait while this node is paused; fail if it is disconnected or the message is ``lost``."""
        await self._running.wait()
        if not self.connected:
            await asyncio.sleep(self.connection.timeout_seconds)
        elif not lost:
            return
        raise MailboxUnavailable(f"simulated: {call.operation} {call.key!r} got no answer")


class SimulatedStore:
    """A store that many nodes see, each through a view of its own."""

    def __init__(self, *, seed: int) -> None:
        """Make an empty store."""
        self.mailbox = MemoryMailbox()
        """The store itself, without delays or faults, for tests to inspect."""
        self.views: list[SimulatedMailbox] = []
        """Every view, in the order in which they were made."""
        self._seed = seed

    def view(self, connection: Connection | None = None) -> SimulatedMailbox:
        """Connect another node."""
        random = Random(f"{self._seed}/{len(self.views)}")
        view = SimulatedMailbox(self.mailbox, connection or Connection(), random)
        self.views.append(view)
        return view
