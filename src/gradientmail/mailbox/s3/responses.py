"""Reads the responses of HTTP/1.1 from a socket.

Whatever goes wrong raises ``OSError``. ``http.client`` takes twice the CPU time for a small one.
"""

import re
import socket
from collections.abc import Callable

RECEIVE_BYTES = 2**16
"""Bytes received at a time, unless they go straight into the reader's buffer."""
MOST_HEAD_BYTES = 2**18
"""A status line with its headers may have about this many bytes."""

_STATUS = re.compile(r"HTTP/1\.([01]) ([1-5][0-9][0-9])\b")
_CHUNK_SIZE = re.compile(rb"([0-9a-fA-F]{1,16})[ \t]*(?:;.*)?")
_LENGTH = re.compile(r"[0-9]{1,19}")


class Connection:
    """A socket, and the bytes that have arrived on it but were not read."""

    def __init__(self, connected: socket.socket) -> None:
        self.socket = connected
        self.unread = b""
        self.is_reusable = True
        """False once either side cannot go on with another request."""

    def read_until(self, mark: bytes) -> bytes:
        """Read up to and including ``mark``; return what came before it."""
        while mark not in self.unread:
            if len(self.unread) > MOST_HEAD_BYTES:
                raise ConnectionError("the answer is not HTTP")
            received = self.socket.recv(RECEIVE_BYTES)
            if not received:
                raise ConnectionError("the connection was closed before the answer was complete")
            self.unread += received
        before, _, self.unread = self.unread.partition(mark)
        return before

    def read_head(self) -> tuple[int, dict[str, str]]:
        """Read a response's status and its headers, whose names are returned in lower case."""
        first, *lines = self.read_until(b"\r\n\r\n").decode("latin-1").split("\r\n")
        matched = _STATUS.match(first)
        if not matched:
            raise ConnectionError("the answer is not HTTP")
        headers = {}
        for line in lines:
            name, _, value = line.partition(":")
            headers[name.lower()] = value.strip()
        if matched[1] == "0" or "close" in headers.get("connection", "").lower():
            self.is_reusable = False
        return int(matched[2]), headers

    def readinto(self, view: memoryview) -> int:
        """Read some bytes into ``view``, and return their number. It is 0 at the stream's end."""
        if not self.unread:
            return self.socket.recv_into(view)
        count = min(len(view), len(self.unread))
        view[:count] = self.unread[:count]
        self.unread = self.unread[count:]
        return count


class Response:
    """A status, headers, and a body that is still to be read. Its reader must ``close`` it."""

    def __init__(
        self,
        connection: Connection,
        method: str,
        head: tuple[int, dict[str, str]],
        reuse: Callable[[Connection], None],
    ) -> None:
        """``close`` passes the connection to ``reuse``, if another request may follow on it."""
        self.status, self.headers = head
        self._connection = connection
        self._reuse = reuse
        self._is_closed = False
        self._chunks_follow = False
        self.length: int | None = None
        """The size of the body, if the headers tell it."""
        if method == "HEAD" or self.status in (204, 304):
            self.length = 0
        elif "chunked" in self.headers.get("transfer-encoding", "").lower():
            self._chunks_follow = True
        elif _LENGTH.fullmatch(self.headers.get("content-length", "")):
            self.length = int(self.headers["content-length"])
        # The bytes left of the body or of its current chunk; None if it ends with the connection.
        self._left: int | None = 0 if self._chunks_follow else self.length

    def readinto(self, view: memoryview) -> int:
        """Read some of the body into ``view``, and return the number of bytes: 0 at its end."""
        if self._left == 0 and self._chunks_follow:
            self._begin_chunk()
        if self._left is None:
            return self._connection.readinto(view)
        if self._left == 0:
            return 0
        count = self._connection.readinto(view[: self._left])
        if not count:
            raise ConnectionError("the connection was closed before the answer was complete")
        self._left -= count
        if self._left == 0 and self._chunks_follow:
            self._connection.read_until(b"\r\n")
            self._begin_chunk()  # at once, so that the last byte leaves the connection reusable
        return count

    def read(self) -> bytes:
        """Read the whole body, and close the response."""
        body = bytearray()
        size = RECEIVE_BYTES if self.length is None else min(self.length, RECEIVE_BYTES)
        piece = memoryview(bytearray(size))
        try:
            while count := self.readinto(piece):
                body += piece[:count]
        finally:
            self.close()
        return bytes(body)

    def close(self) -> None:
        """Give the connection back if the body has been read, or else end it."""
        if self._is_closed:
            return
        self._is_closed = True
        connection = self._connection
        is_read = self._left == 0 and not self._chunks_follow
        if is_read and connection.is_reusable and not connection.unread:
            self._reuse(connection)
        else:
            connection.socket.close()

    def _begin_chunk(self) -> None:
        size = _CHUNK_SIZE.fullmatch(self._connection.read_until(b"\r\n"))
        if not size:
            raise ConnectionError("the answer is not HTTP")
        self._left = int(size[1], 16)
        if self._left == 0:
            while self._connection.read_until(b"\r\n"):  # trailers
                pass
            self._chunks_follow = False
