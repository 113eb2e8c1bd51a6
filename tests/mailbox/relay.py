"""A relay on 127.0.0.1 that adds latency and limits bandwidth. The benchmarks use it."""

import asyncio
import socket
from contextlib import suppress
from dataclasses import dataclass, replace

QUEUE_SECONDS = 0.05
"""A sender waits while the link's queue is longer than this."""


@dataclass
class Direction:
    """One direction of the link, which all connections share."""

    bytes_a_second: float
    delay_seconds: float
    free_at: float = 0.0

    async def carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Pass on the bytes of one connection."""
        loop = asyncio.get_running_loop()
        with suppress(OSError):
            while data := await reader.read(2**18):
                self.free_at = max(self.free_at, loop.time()) + len(data) / self.bytes_a_second
                loop.call_at(self.free_at + self.delay_seconds, writer.write, data)
                await asyncio.sleep(self.free_at - QUEUE_SECONDS - loop.time())
        loop.call_later(QUEUE_SECONDS + 2 * self.delay_seconds, writer.close)


def relay(listener: socket.socket, port: int, up: Direction) -> None:
    """Lead the connections of ``listener`` over the link to ``port``, until killed."""
    down = replace(up)

    async def connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
        for end in (writer, far_writer):
            end.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        await asyncio.gather(up.carry(reader, far_writer), down.carry(far_reader, writer))

    async def serve() -> None:
        await (await asyncio.start_server(connect, sock=listener)).serve_forever()

    asyncio.run(serve())
