"""A connection to an SFTP server, which many threads share.

A caller sends several requests at once, and the server does them in that order. So an operation
costs a round trip only where a request depends on an earlier reply.
"""

import itertools
import socket
import threading
import time
from collections import deque
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field

from gradientmail.errors import MailboxRefused
from gradientmail.mailbox.ssh import sftp
from gradientmail.mailbox.ssh.address import SshAddress
from gradientmail.mailbox.ssh.program import BUFFER_BYTES, SshFailure, SshProgram
from gradientmail.mailbox.ssh.sftp import Reply, SftpRequest, SftpStatus
from gradientmail.mailbox.ssh.window import Window

BATCH_REQUESTS = BUFFER_BYTES // sftp.CHUNK_BYTES
BATCHES_AHEAD = 3
"""A transfer keeps this many batches under way, which exceeds ssh's own window of 2 MiB."""
LOGIN_SECONDS = 120.0
"""A login is cancelled after this many seconds, which is also sshd's default limit."""


@dataclass(slots=True)
class _RequestBatch:
    """SFTP requests that were sent together, and the replies that have arrived so far."""

    count: int
    nbytes: int = 0
    """The bytes of the requests, and of the replies so far."""
    sent_at: float = 0.0
    delivered_before: int = 0
    replies: list[Reply] = field(default_factory=list)
    ended: threading.Event = field(default_factory=threading.Event)


class SshConnection:
    """One SFTP connection to a host, which many threads may use at once.

    Its methods block, and raise the ``failure`` once the connection has ended.
    """

    def __init__(self, address: SshAddress, *, uses_master: bool = False) -> None:
        """Begin to connect, through the user's ``ControlMaster`` if ``uses_master`` is set."""
        self.window = Window()
        self.failure: SshFailure | None = None
        self.extensions: frozenset[str] = frozenset()
        """The server's extensions of SFTP; known once it has answered a request."""
        self._address = address
        self._program = SshProgram(address, uses_master=uses_master)
        self._sending = threading.Lock()
        self._numbers = itertools.count()
        self._waiting: deque[_RequestBatch] = deque()
        self._greeted = threading.Event()
        threading.Thread(target=self._receive, name="gradientmail-ssh", daemon=True).start()

    @property
    def is_ready(self) -> bool:
        """Whether the login has succeeded, and the connection has not ended."""
        return self._greeted.is_set() and self.failure is None

    def wait_for_login(self, seconds: float) -> bool:
        """Wait at most ``seconds``, and return whether the login has succeeded or failed."""
        return self._greeted.wait(seconds)

    def stalled(self, seconds: float) -> SshFailure:
        """Describe a login that is still in progress after ``seconds``."""
        return self._program.stalled(seconds)

    def flushes(self, *handles: bytes) -> list[SftpRequest]:
        """The requests that flush open files to the disk; none if the server has no fsync."""
        return list(map(sftp.fsync, handles)) if sftp.FSYNC in self.extensions else []

    def ask(self, *requests: SftpRequest) -> list[Reply]:
        """The replies to ``requests``, after one round trip."""
        return self._replies(self._send(requests))

    def tell(self, *requests: SftpRequest) -> None:
        """Send requests whose outcome does not matter. It does not wait, and raises nothing."""
        self._send(requests)

    def stream(self, requests: Iterable[SftpRequest]) -> Iterator[Reply]:
        """The replies to any number of reads or writes, of which only some are under way."""
        sent: deque[_RequestBatch] = deque()
        for batch in itertools.batched(requests, BATCH_REQUESTS):
            sent.append(self._send(batch))
            if len(sent) > BATCHES_AHEAD:
                yield from self._replies(sent.popleft())
        while sent:
            yield from self._replies(sent.popleft())

    @contextmanager
    def closing(self, *opened: Reply) -> Generator[list[bytes]]:
        """Give the handles of those replies that have one, and close them after the block."""
        handles = [reply.data for reply in opened if reply.status is SftpStatus.OK]
        try:
            yield handles
        finally:
            self.tell(*map(sftp.close, handles))

    def close(self) -> None:
        """End the connection, without waiting."""
        with suppress(OSError):
            self._program.socket.shutdown(socket.SHUT_RDWR)

    def _send(self, requests: Sequence[SftpRequest]) -> _RequestBatch:
        batch = _RequestBatch(len(requests))
        self._greeted.wait()
        with self._sending:
            if self.failure or not requests:
                batch.ended.set()
                return batch
            packets = (request.pieces(next(self._numbers)) for request in requests)
            data = b"".join(itertools.chain.from_iterable(packets))
            batch.nbytes = len(data)
            batch.sent_at = time.monotonic()
            batch.delivered_before = self.window.delivered
            self._waiting.append(batch)
            try:
                self._program.socket.sendall(data)
            except OSError:
                self.close()
        return batch

    def _replies(self, batch: _RequestBatch) -> list[Reply]:
        batch.ended.wait()
        if self.failure and len(batch.replies) < batch.count:
            raise self.failure.kind(self.failure.message)
        return batch.replies

    # Everything below runs on the connection's own thread.

    def _receive(self) -> None:
        refusal: SshFailure | None = None
        try:
            with suppress(EOFError, OSError):
                self._hand_out_replies()
        except sftp.NotSftp as error:
            refusal = SshFailure(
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
            self._program.socket.settimeout(LOGIN_SECONDS)
            self.extensions = sftp.read_extensions(stream)
            self._program.socket.settimeout(None)
            self._greeted.set()
            for number in itertools.count():
                reply = sftp.read_reply(stream, number)
                batch = self._waiting[0]
                batch.replies.append(reply)
                batch.nbytes += len(reply.fields)
                if len(batch.replies) == batch.count:
                    seconds = time.monotonic() - batch.sent_at
                    self.window.record(batch.nbytes, seconds, batch.delivered_before)
                    self._waiting.popleft().ended.set()
