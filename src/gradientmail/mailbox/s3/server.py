"""Sends requests of HTTP/1.1 to one server, over connections that it keeps open."""

import socket
import ssl
import weakref
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any
from urllib.parse import SplitResult, urlsplit

from gradientmail.mailbox.s3.body import Body
from gradientmail.mailbox.s3.responses import Connection, Response

CONNECT_SECONDS = 15.0
"""Seconds allowed for each step of connecting."""
CONTINUE_BYTES = 2**20
"""A body of at least this many bytes waits for "100 Continue", so a refused one is not sent."""
CONTINUE_SECONDS = 1.0
"""It waits at most this long, since not every server sends that."""
PORTS = {"http": 80, "https": 443}


class ReadTimeout(TimeoutError):
    """A server has accepted a connection, and has then been silent for too long."""


@dataclass(frozen=True, slots=True, repr=False)
class Proxy:
    """A proxy's URL, and the headers that it demands. Both may hold a password."""

    url: str
    headers: Mapping[str, str]


class Server:
    """The connections to one scheme, host and port. Thread-safe; failures are ``OSError``."""

    def __init__(self, url: str, proxy: Proxy | None, ca_bundle: str) -> None:
        """``ca_bundle`` is the file of the authorities that TLS trusts. Nothing is sent yet."""
        self._url = urlsplit(url)
        self._proxy = proxy
        self._ca_bundle = ca_bundle
        self._context: ssl.SSLContext | None = None
        self._idle: list[Connection] = []
        weakref.finalize(self, _close_all, self._idle)
        self.host = _host_and_port(self._url).removesuffix(f":{PORTS[self._url.scheme]}")
        """The value of the header ``Host``."""
        self.origin = f"{self._url.scheme}://{self.host}"

    def exchange(
        self,
        method: str,
        target: str,
        headers: Mapping[str, str],
        body: bytes | Body,
        timeout: float,
    ) -> Response:
        """Send a request, and read the head of its response.

        Each chunk that is sent or received, also of the response's body, may take ``timeout``.
        """
        headers = {**headers, "Accept-Encoding": "identity"}
        if method in ("PUT", "POST"):
            headers["Content-Length"] = str(len(body))
        if method == "PUT" and body:
            # Also if the body does not wait: MinIO would otherwise drop the connection after a 412.
            headers["Expect"] = "100-continue"
        if self._proxy and self._url.scheme == "http":
            target = self.origin + target
            headers.update(self._proxy.headers)
        connection = self._idle_connection() or self._connect()
        try:
            if connection.socket.gettimeout() != timeout:
                connection.socket.settimeout(timeout)
            head = _send(connection, _head(method, target, headers), body)
            while head is None or head[0] < 200:
                head = connection.read_head()
        except BaseException as error:
            connection.socket.close()
            if isinstance(error, TimeoutError):
                raise ReadTimeout(f"no progress for {timeout:g} seconds") from None
            raise
        return Response(connection, method, head, self._idle.append)

    def _idle_connection(self) -> Connection | None:
        """The connection that was used last, of those that the server has not ended."""
        from urllib3.util import wait_for_read

        with suppress(IndexError):
            while True:
                connection = self._idle.pop()
                if not wait_for_read(connection.socket, timeout=0.0):
                    return connection
                connection.socket.close()
        return None

    def _connect(self) -> Connection:
        first = urlsplit(self._proxy.url) if self._proxy else self._url
        try:
            address = (first.hostname, first.port or PORTS[first.scheme])
            connection = Connection(socket.create_connection(address, CONNECT_SECONDS))
        except (OSError, ValueError) as error:  # a bad port's error may quote a proxy's password
            reason = error if isinstance(error, OSError) else "the address is not valid"
            whom = f" to the proxy {first.hostname}" if self._proxy else ""
            raise ConnectionError(f"could not connect{whom}: {reason}") from None
        try:
            connection.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            if first.scheme == "https":
                connection.socket = self._secured(connection.socket, first)
            if self._proxy and self._url.scheme == "https":
                self._open_tunnel(connection, self._proxy)
                return Connection(self._secured(connection.socket, self._url))
        except BaseException:
            connection.socket.close()
            raise
        return connection

    def _open_tunnel(self, connection: Connection, proxy: Proxy) -> None:
        target = _host_and_port(self._url)
        connection.socket.sendall(_head("CONNECT", target, {"Host": target, **proxy.headers}))
        status, _ = connection.read_head()
        if status != 200:
            raise ConnectionError(f"the proxy answers {status} to the request for a tunnel")

    def _secured(self, plain: socket.socket, url: SplitResult) -> Any:
        """A socket that speaks TLS over ``plain``, with a peer that has proved to be ``url``."""
        from urllib3.util.ssltransport import SSLTransport

        if self._context is None:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # checks certificate and host name
            try:
                context.load_verify_locations(self._ca_bundle)
            except OSError as error:
                raise ssl.SSLError(error.errno, f"cannot read the authorities: {error}") from None
            self._context = context
        name = (url.hostname or "").rstrip(".")
        if isinstance(plain, ssl.SSLSocket):  # a tunnel through a proxy that speaks TLS itself
            return SSLTransport(plain, self._context, name)
        return self._context.wrap_socket(plain, server_hostname=name)


def _send(
    connection: Connection, head: bytes, body: bytes | Body
) -> tuple[int, dict[str, str]] | None:
    """Send a request. If the server answers instead of asking for the body, return that head."""
    try:
        if isinstance(body, bytes):
            connection.socket.sendall(head + body)
            return None
        connection.socket.sendall(head)
        early = _early_head(connection) if len(body) >= CONTINUE_BYTES else None
        if early is not None and early[0] >= 200:
            connection.is_reusable = False
            return early
        body.seek(0)
        while chunk := body.read():
            connection.socket.sendall(chunk)
    except (BrokenPipeError, ConnectionResetError, ssl.SSLEOFError):
        connection.is_reusable = False  # the server may have said why before it hung up
    return None


def _early_head(connection: Connection) -> tuple[int, dict[str, str]] | None:
    timeout = connection.socket.gettimeout()
    connection.socket.settimeout(CONTINUE_SECONDS)
    try:
        return connection.read_head()
    except TimeoutError:
        return None
    finally:
        connection.socket.settimeout(timeout)


def _head(method: str, target: str, headers: Mapping[str, str]) -> bytes:
    lines = "".join([f"{name}: {value}\r\n" for name, value in headers.items()])
    return f"{method} {target} HTTP/1.1\r\n{lines}\r\n".encode()


def _host_and_port(url: SplitResult) -> str:
    host = f"[{url.hostname}]" if ":" in (url.hostname or "") else url.hostname
    return f"{host}:{url.port or PORTS[url.scheme]}"


def _close_all(connections: list[Connection]) -> None:
    with suppress(IndexError):
        while True:
            connections.pop().socket.close()
