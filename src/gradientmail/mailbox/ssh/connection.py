"""Connections to an SFTP server, which many threads share.

A caller sends several requests at once, and the server does them in that order. So an operation
costs a round trip only where a request depends on an earlier reply.
"""

import itertools
import os
import socket
import threading
import time
import weakref
from collections import deque
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Literal

from gradientmail.errors import MailboxRefused
from gradientmail.mailbox.ssh import sftp
from gradientmail.mailbox.ssh.address import SshAddress
from gradientmail.mailbox.ssh.program import BUFFER_BYTES, Failure, SshProgram
from gradientmail.mailbox.ssh.sftp import Reply, Request, Status

BATCH_REQUESTS = BUFFER_BYTES // sftp.CHUNK_BYTES
BATCHES_AHEAD = 3
"""A transfer keeps this many batches under way, which exceeds ssh's own window of 2 MiB."""
APART_SECONDS = 1.0
"""A connection is made again at most this often, however many calls are being retried."""

type Purpose = Literal["short", "upload", "download"]


@dataclass(slots=True)
class _Batch:
    """Requests that were sent together."""

    count: int
    replies: list[Reply] = field(default_factory=list)
    ended: threading.Event = field(default_factory=threading.Event)


class Connection:
    """One login. Its methods block, and raise the ``failure`` once the connection has ended."""

    def __init__(self, address: SshAddress) -> None:
        """Begin to connect."""
        self.started_at = time.monotonic()
        self.failure: Failure | None = None
        self.extensions: frozenset[str] = frozenset()
        """The server's extensions of SFTP; known once it has answered a request."""
        self._address = address
        self._program = SshProgram(address)
        self._sending = threading.Lock()
        self._numbers = itertools.count()
        self._waiting: deque[_Batch] = deque()
        self._greeted = threading.Event()
        threading.Thread(target=self._receive, name="gradientmail-ssh", daemon=True).start()

    def ask(self, *requests: Request) -> list[Reply]:
        """The replies to ``requests``, after one round trip."""
        return self._replies(self._send(requests))

    def tell(self, *requests: Request) -> None:
        """Send requests whose outcome does not matter. It does not wait, and raises nothing."""
        self._send(requests)

    def stream(self, requests: Iterable[Request]) -> Iterator[Reply]:
        """The replies to any number of reads or writes, of which only some are under way."""
        sent: deque[_Batch] = deque()
        for batch in itertools.batched(requests, BATCH_REQUESTS):
            sent.append(self._send(batch))
            if len(sent) > BATCHES_AHEAD:
                yield from self._replies(sent.popleft())
        while sent:
            yield from self._replies(sent.popleft())

    @contextmanager
    def closing(self, *opened: Reply) -> Generator[list[bytes]]:
        """Give the handles of those replies that have one, and close them after the block."""
        handles = [reply.data for reply in opened if reply.status is Status.OK]
        try:
            yield handles
        finally:
            self.tell(*map(sftp.close, handles))

    def close(self) -> None:
        """End the connection, without waiting."""
        with suppress(OSError):
            self._program.socket.shutdown(socket.SHUT_RDWR)

    def _send(self, requests: Sequence[Request]) -> _Batch:
        batch = _Batch(len(requests))
        self._greeted.wait()
        with self._sending:
            if self.failure or not requests:
                batch.ended.set()
                return batch
            packets = (request.pieces(next(self._numbers)) for request in requests)
            data = b"".join(itertools.chain.from_iterable(packets))
            self._waiting.append(batch)
            try:
                self._program.socket.sendall(data)
            except OSError:
                self.close()
        return batch

    def _replies(self, batch: _Batch) -> list[Reply]:
        batch.ended.wait()
        if self.failure and len(batch.replies) < batch.count:
            raise self.failure.kind(self.failure.message)
        return batch.replies

    # Everything below runs on the connection's own thread.

    def _receive(self) -> None:
        refusal: Failure | None = None
        try:
            with suppress(EOFError, OSError):
                self._hand_out_replies()
        except sftp.NotSftp as error:
            refusal = Failure(
                MailboxRefused,
                f"{self._address} sends {error}, which is not OpenSSH's SFTP. If a startup file "
                "such as ~/.bashrc prints that, let it print only in interactive shells",
            )
        finally:
            self.close()
            failure = self._program.wait()
            with self._sending:
                self.failure = refusal or failure
                self._program.socket.close()
            self._greeted.set()
            while self._waiting:
                self._waiting.popleft().ended.set()

    def _hand_out_replies(self) -> None:
        self._program.socket.sendall(sftp.HELLO)
        with self._program.socket.makefile("rb", BUFFER_BYTES) as stream:
            self.extensions = sftp.read_extensions(stream)
            self._greeted.set()
            for number in itertools.count():
                reply = sftp.read_reply(stream, number)
                batch = self._waiting[0]
                batch.replies.append(reply)
                if len(batch.replies) == batch.count:
                    self._waiting.popleft().ended.set()


class Connections:
    """The connections of one mailbox in one process. They end when this object is gone.

    Each ``Purpose`` has its own, so that neither a beat nor a download waits behind an upload.
    """

    def __init__(self, address: SshAddress) -> None:
        """Connect to nothing yet."""
        self._address = address
        self._lock = threading.Lock()
        self._made: dict[Purpose, Connection] = {}
        finalizer = weakref.finalize(self, _close, self._made, os.getpid())
        # At exit a session may still be leaving. Later, ssh ends by itself when its input does.
        finalizer.atexit = False  # pyrefly: ignore[missing-attribute] - it is a property

    def get(self, purpose: Purpose) -> Connection:
        """The connection for ``purpose``; a new one if the last has ended."""
        with self._lock:
            last = self._made.get(purpose)
            if not last or (last.failure and time.monotonic() - last.started_at >= APART_SECONDS):
                self._made[purpose] = Connection(self._address)
            return self._made[purpose]


def _close(connections: dict[Purpose, Connection], owner: int) -> None:
    if os.getpid() == owner:  # a forked child shares the sockets with its parent
        for connection in connections.values():
            connection.close()
