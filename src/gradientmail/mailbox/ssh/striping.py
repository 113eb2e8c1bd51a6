"""Splits the upload or download of one file into ranges (*stripes*), over several connections.

Each connection opens the file itself, and takes the next stripe whenever it has room. A slow
connection therefore carries fewer stripes, and one that logs in late still joins.
"""

from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import suppress

from gradientmail.mailbox.ssh.connection import BATCH_REQUESTS, BATCHES_AHEAD, SshConnection
from gradientmail.mailbox.ssh.pool import ConnectionPool, Purpose
from gradientmail.mailbox.ssh.sftp import CHUNK_BYTES, SftpRequest
from gradientmail.utils.lanes import Lanes

STRIPE_BYTES = BATCH_REQUESTS * CHUNK_BYTES

type Move = Callable[[SshConnection, bytes, Iterator[int]], None]
"""Reads or writes the chunks at some offsets, given a connection and its handle of the file."""


class Striper:
    """Uploads or downloads each file over several ssh connections in parallel. Thread-safe."""

    def __init__(self, pool: ConnectionPool, purpose: Purpose, lanes: Lanes) -> None:
        """Transfers run on ``lanes``, and also use its free threads for their other stripes."""
        self._pool = pool
        self._purpose: Purpose = purpose
        self._lanes = lanes

    def transfer(
        self, first: SshConnection, handle: bytes, reopen: SftpRequest, nbytes: int, move: Move
    ) -> None:
        """Move each chunk of a file once. ``first`` has it open; the others send ``reopen``.

        Raises what any call of ``move`` raises, but only after all of them have ended.
        """
        stripes = deque(range(0, nbytes, STRIPE_BYTES))
        others: dict[SshConnection, Future[None]] = {}

        def join(connection: SshConnection) -> None:
            try:
                with connection.closing(*connection.ask(reopen)) as handles:
                    for own_handle in handles:
                        move(connection, own_handle, _take_offsets(stripes, nbytes))
            except BaseException:
                stripes.clear()
                raise

        def offsets_of_first() -> Iterator[int]:
            for offset in _take_offsets(stripes, nbytes):
                if offset % STRIPE_BYTES == 0 and len(stripes) > BATCHES_AHEAD:
                    for connection in set(self._pool.ready(self._purpose)) - {first, *others}:
                        others[connection] = self._lanes.submit(join, connection, bulk=True)
                yield offset

        try:
            move(first, handle, offsets_of_first())
            for connection in others:  # noqa: PLC0206 - a local future would form a cycle too
                if not others[connection].cancel():
                    others[connection].result()
        finally:
            stripes.clear()
            wait([future for future in others.values() if not future.cancel()])
            others.clear()  # a cycle from an error to this frame would keep the buffer alive


def _take_offsets(stripes: deque[int], nbytes: int) -> Iterator[int]:
    """Remove stripes from a shared queue as they are needed, and yield their chunks' offsets."""
    with suppress(IndexError):
        while True:
            start = stripes.popleft()
            yield from range(start, min(start + STRIPE_BYTES, nbytes), CHUNK_BYTES)
