"""The link of a machine that holds the run in a folder, which the other nodes reach over ssh."""

import asyncio
from collections.abc import Buffer
from typing import override

from tests.simulator.store import SimulatedMailbox, Wire

DISK_MBIT = 8000
"""The host's own node writes and reads its folder at 1 GB/s."""
ROUND_TRIPS = 3
"""A request over SFTP takes about this many round trips, where one to a bucket takes one."""


class HostLink:
    """Carries the payloads of all remote nodes. Rates are in bytes a second."""

    def __init__(self, up: float, down: float) -> None:
        self.up = Wire()
        self.down = Wire()
        self._up_rate = up
        self._down_rate = down

    def connect(self, node: SimulatedMailbox) -> None:
        """Let a remote node's payloads pass this link as well as its own."""
        node.up = _WireToHost(self.down, self._down_rate)
        node.down = _WireToHost(self.up, self._up_rate)


class _WireToHost(Wire):
    """One direction of a node's link. A payload takes as long as the slower of both ends needs."""

    def __init__(self, of_host: Wire, rate_of_host: float) -> None:
        super().__init__()
        self._of_host = of_host
        self._rate_of_host = rate_of_host

    @override
    async def carry(self, payload: Buffer, rate: float, scale: float) -> None:
        await asyncio.gather(
            super().carry(payload, rate, scale),
            self._of_host.carry(payload, self._rate_of_host, scale),
        )
