"""Connects many nodes to one in-memory store, each over its own simulated link.

Delays are measured on the running event loop's clock (see ``virtual_time.py``).
Random choices depend only on the store's seed and on the order in which its views were made, so a
simulation is reproducible.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Awaitable, Buffer, Callable
from dataclasses import dataclass
from random import Random
from typing import override

from tests.simulator.faults import INJECTED, received_bytes
from tests.simulator.virtual_time import VirtualClock, passing

from gradientmail.core.exchange import layout
from gradientmail.errors import MailboxUnavailable
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.memory import MemoryMailbox
from gradientmail.mailbox.wrapped import Call, WrappedMailbox
from gradientmail.utils.clock import Signal, wait_or_sleep


@dataclass(frozen=True, slots=True)
class Connection:
    """The latency, bandwidth and failure rate of a simulated node's link to the store."""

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
    up: float = math.inf
    """The bytes a second that all uploads of payloads share equally."""
    down: float = math.inf
    """The bytes a second that all downloads of payloads share equally."""
    scale: float = 1.0
    """For ``up`` and ``down``, each byte of a tensor counts as this many bytes."""


class Wire:
    """One direction of a simulated link, whose bandwidth the running transfers share."""

    def __init__(self) -> None:
        self.carried = 0.0
        """The bytes carried so far, including those of cancelled transfers."""
        self._transfers = 0
        self._changed = Signal()
        self._clock = VirtualClock()

    async def carry(self, payload: Buffer, rate: float, scale: float) -> None:
        """Wait while the tensors of ``payload`` pass."""
        with memoryview(payload) as view:
            header = 8 + int.from_bytes(view[:8], "little")
            # A compressed payload does not begin with the length of a header.
            tensor_bytes = view.nbytes - header if header < view.nbytes else view.nbytes
        left = scale * tensor_bytes
        self._transfers += 1
        self._changed.set()
        try:
            while left > 1e-6 * rate:
                share = rate / self._transfers
                began = self._clock.now()
                try:
                    await wait_or_sleep(self._clock, left / share, self._changed.next)
                finally:
                    done = share * (self._clock.now() - began)
                    left -= done
                    self.carried += done
            self.carried += left
        finally:
            self._transfers -= 1
            self._changed.set()


class SimulatedMailbox(WrappedMailbox):
    """One node's view of the store, which delays and fails calls as its ``Connection`` says.

    All its attributes may be changed at any time.
    """

    def __init__(self, inner: Mailbox, connection: Connection, random: Random) -> None:
        """Connect to ``inner``. Use ``SimulatedStore.view``, which seeds ``random``."""
        super().__init__(inner)
        self.connection = connection
        self.connected = True
        """False simulates a partition: both requests and responses are lost."""
        self.up = Wire()
        self.down = Wire()
        self.calls = Counter[str]()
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
    async def put_if_absent(self, key: str, data: Buffer, /) -> bool:
        if key.startswith(layout.BLOBS):
            await self.up.carry(data, self.connection.up, self.connection.scale)
        return await super().put_if_absent(key, data)

    @override
    async def around[T](self, call: Call, act: Callable[[], Awaitable[T]]) -> T:
        """Make the call with delays. Either the request or the response may be lost."""
        draw = self._random.random()
        loses_request = draw < self.connection.failures / 2
        loses_response = draw < self.connection.failures
        self.calls[call.operation] += 1
        await self._travel(call.sent)
        if loses_request or self._paused or not self.connected:
            await self._hinder(call, lost=loses_request)
        result = await act()
        if result and call.key.startswith(layout.BLOBS) and isinstance(result, Buffer):
            await self.down.carry(result, self.connection.down, self.connection.scale)
        await self._travel(received_bytes(call, result))
        if loses_response or self._paused or not self.connected:
            await self._hinder(call, lost=loses_response)
        return result

    def _travel(self, nbytes: int) -> Awaitable[None]:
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
        raise MailboxUnavailable(f"{INJECTED}: {call.operation} {call.key!r} got no answer")


class SimulatedStore:
    """An in-memory store that many simulated nodes share, each through a ``SimulatedMailbox``."""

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
