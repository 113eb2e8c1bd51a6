"""HTTP connections that cope with an answer before the end of a request's body, or long after.

botocore's own wait for "100 Continue" is off, since the header ``Expect`` reaches it as text. That
wait takes the session tickets of TLS 1.3 for an answer, and loses a status line without a reason.
"""

import math
import re
import time
from dataclasses import dataclass
from http.client import BadStatusLine, HTTPConnection, HTTPResponse, parse_headers
from ssl import SSLEOFError, SSLZeroReturnError
from typing import Any

CONTINUE_BYTES = 2**20
"""A body of at least this many bytes waits for "100 Continue", so that a refused one is not sent.

Smaller bodies save that round trip. They carry ``Expect`` too: without it, MinIO closes the
connection after a 412 and does not announce that.
"""
CONTINUE_SECONDS = 1.0
"""A body is sent after this many seconds without an answer: some proxies ignore ``Expect``."""
IGNORED_SECONDS = 600.0
"""After a wait without an answer, a connection's bodies do not wait for this many seconds."""
LINE_BYTES = 2**16
"""At most this many bytes of a status line are read."""
LONGEST_SECONDS = 1800.0
"""An upload waits at most this many seconds for its answer."""


@dataclass(slots=True)
class AnswerTimeout:
    """How long a large upload waits for its answer, if that is longer than other requests do.

    A proxy may take a body at once, and pass it on over a slow link. With a fixed timeout, every
    try would fail. Threads need no lock here: a lost update costs at most one more try.
    """

    seconds: float = 0.0

    def expired(self, waited: float) -> None:
        """Back off. Uploads that have waited together count once."""
        self.seconds = min(max(self.seconds, 4 * waited), LONGEST_SECONDS)

    def answered(self, waited: float) -> None:
        """Keep a margin above this wait, and shrink slowly towards it."""
        self.seconds = min(max(0.95 * self.seconds, 3 * waited), LONGEST_SECONDS)


_timeouts: dict[tuple[str, int], AnswerTimeout] = {}
"""By host and port. They outlive a connection, since a timeout closes that."""


class LateAnswers(HTTPConnection):
    """A mixin for botocore's connections. It applies an ``AnswerTimeout``."""

    _is_large = False

    def request(
        self, method: str, url: str, body: Any = None, headers: Any = None, **more: Any
    ) -> None:
        """Send a request."""
        self._is_large = bool(headers) and int(headers.get("Content-Length", 0)) >= CONTINUE_BYTES
        super().request(method, url, body, headers, **more)

    def getresponse(self) -> Any:
        """Read the answer. urllib3 2 sets ``timeout`` before this call, urllib3 1 the socket's."""
        if not self._is_large or self.sock is None:
            return super().getresponse()
        timeout = _timeouts.setdefault((self.host, self.port), AnswerTimeout())
        self.timeout = max(self.timeout or 0.0, timeout.seconds)
        self.sock.settimeout(max(self.sock.gettimeout() or 0.0, timeout.seconds))
        began = time.monotonic()
        try:
            response = super().getresponse()
        except TimeoutError:
            timeout.expired(time.monotonic() - began)
            raise
        timeout.answered(time.monotonic() - began)
        return response


class _FinalResponse(HTTPResponse):
    def _read_status(self) -> tuple[str, int, str]:
        """Skip every interim answer like a 100. botocore would take one for a success."""
        parent: Any = super()
        version, status, reason = parent._read_status()  # noqa: SLF001
        return version, 100 if status < 200 else status, reason


class EarlyAnswers(HTTPConnection):
    """A mixin for botocore's connections."""

    response_class: type[HTTPResponse] = _FinalResponse
    _waits = _is_refused = False
    _ignored_at = -math.inf

    def request(
        self, method: str, url: str, body: Any = None, headers: Any = None, **more: Any
    ) -> None:
        """Send a request."""
        length = headers.get("Content-Length", 0) if headers and "Expect" in headers else 0
        is_heeded = time.monotonic() - self._ignored_at > IGNORED_SECONDS
        self._waits = is_heeded and int(length) >= CONTINUE_BYTES
        try:
            super().request(method, url, body, headers, **more)
        except (SSLEOFError, SSLZeroReturnError) as error:
            # MinIO closes the connection as soon as it has refused an upload. urllib3 reads such
            # an answer only after this error.
            raise BrokenPipeError from error
        finally:
            self._waits = False

    def endheaders(self, message_body: Any = None, *, encode_chunked: bool = False) -> None:
        """Send the headers. urllib3 1 passes the body here, and urllib3 2 passes it to ``send``."""
        if not self._waits:
            super().endheaders(message_body, encode_chunked=encode_chunked)
            return
        super().endheaders()
        if (status := self._refusal()) is not None:
            self._is_refused = True  # botocore resets the class below for the next request
            self.response_class = type(
                "Refusal", (HTTPResponse,), {"_read_status": lambda _: status}
            )
        elif message_body is not None:
            self.send(message_body)

    def _refusal(self) -> tuple[str, int, str] | None:
        """Wait for an answer. If it is a final one, return its version, status and reason."""
        usual = self.sock.gettimeout()
        try:
            self.sock.settimeout(CONTINUE_SECONDS)
            line = self.sock.recv(1) or b""  # urllib3 1 gives 0 at the end of a tunnel
        except TimeoutError:
            self._ignored_at = time.monotonic()
            return None
        finally:
            self.sock.settimeout(usual)
        with self.sock.makefile("rb", 0) as unbuffered:  # what follows belongs to ``getresponse``
            text = (line + unbuffered.readline(LINE_BYTES)).decode("latin-1")
            if (found := re.match(r"(HTTP/\S+) +([0-9]{3})\b(.*)", text)) is None:
                raise BadStatusLine(text)
            if int(found[2]) >= 200:
                return found[1], int(found[2]), found[3]
            parse_headers(unbuffered)
            return None

    def send(self, data: Any) -> None:
        """Send ``data``, unless it is the body of a refused request."""
        if not self._is_refused:
            super().send(data)

    def getresponse(self) -> Any:
        """Read the answer. If the body was not sent, use the connection no more.

        A server such as nginx would take the next request for that body.
        """
        response = super().getresponse()
        if self._is_refused and self.sock is not None:
            self.sock.close()  # takes effect once the answer has been read
            self.sock, self._is_refused = None, False
        return response

    def close(self) -> None:
        """Close the socket. The next request opens a new one."""
        self._is_refused = False
        super().close()
