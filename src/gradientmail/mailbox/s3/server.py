"""Sends requests to one server, over a pool of urllib3's connections."""

import re
import socket
import ssl
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from gradientmail.mailbox.s3.body import Body
from gradientmail.mailbox.s3.errors import NETWORK, NO_ANSWER, TLS, Failure

if TYPE_CHECKING:
    from urllib3 import BaseHTTPResponse, PoolManager

CONNECT_SECONDS = 15.0
"""Seconds allowed for connecting, and for sending each chunk."""
CONTINUE_BYTES = 2**20
"""A body of at least this many bytes waits for "100 Continue", so a refused one is not sent."""
SOCKET_OPTIONS = (
    (socket.IPPROTO_TCP, socket.TCP_NODELAY, 1),
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
)

type Response = BaseHTTPResponse
"""Reading its body to the end gives the connection back. Closing it earlier ends the connection."""


class Server:
    """The connections to one scheme, host and port. Thread-safe; raises ``network_errors()``."""

    def __init__(self, url: str, proxy: str | None, ca_bundle: str, connections: int) -> None:
        """``ca_bundle`` is the file of the authorities that TLS trusts. Nothing is sent yet."""
        parts = urlsplit(url)
        is_secure = parts.scheme == "https"
        self.host = parts.netloc.lower().removesuffix(":443" if is_secure else ":80")
        """The value of the header ``Host``."""
        self.origin = f"{parts.scheme}://{self.host}"
        needs_tls = is_secure or (proxy or "").startswith("https:")
        context = _trusting(ca_bundle) if needs_tls else None
        self._pool = _pools(proxy, context, connections).connection_from_url(self.origin)
        # A proxy gets whole URLs, unless it only carries a tunnel.
        self._before_target = self.origin if proxy and not is_secure else ""

    def exchange(
        self,
        method: str,
        target: str,
        headers: Mapping[str, str],
        body: bytes | Body,
        timeout: float,
    ) -> Response:
        """Send a request, and read its response's headers. Each read may take ``timeout``."""
        from urllib3 import Timeout

        sent: dict[str, Any] = {name: value.encode() for name, value in headers.items()}
        if isinstance(body, Body):
            body.seek(0)
            sent["Content-Length"] = str(len(body))
        if method == "PUT" and body:
            # botocore waits only if the value is bytes. A small body saves that round trip, but
            # has the header too: MinIO would otherwise drop the connection after a 412.
            sent["Expect"] = b"100-continue" if len(body) >= CONTINUE_BYTES else "100-continue"
        content: Any = body or None
        return self._pool.urlopen(
            method,
            self._before_target + target,
            content,
            sent,
            redirect=False,
            assert_same_host=False,
            timeout=Timeout(connect=CONNECT_SECONDS, read=timeout),
            preload_content=False,
            decode_content=False,
        )


def network_errors() -> tuple[type[Exception], ...]:
    """What a ``Server`` and the body of its ``Response`` raise. urllib3 is imported on demand."""
    from urllib3.exceptions import HTTPError

    return HTTPError, OSError


def network_failure(error: Exception, where: str) -> Failure:
    """Describe an error that has ended an exchange. The result refers to no frames."""
    from urllib3.exceptions import SSLError

    is_tls = isinstance(error, SSLError) and "EOF" not in str(error)
    words = f"{type(error).__name__} at {where}: {error}"
    return Failure(NO_ANSWER, TLS if is_tls else NETWORK, words)


def _pools(proxy: str | None, context: ssl.SSLContext | None, connections: int) -> "PoolManager":
    """Pools that never retry. Their connections are botocore's, which know "100 Continue"."""
    from botocore.awsrequest import AWSHTTPConnectionPool, AWSHTTPSConnectionPool
    from botocore.httpsession import ProxyConfiguration
    from urllib3 import PoolManager, ProxyManager, Retry

    options: dict[str, Any] = {
        "maxsize": connections,
        "retries": Retry(total=False),
        "socket_options": SOCKET_OPTIONS,
        "ssl_context": context,
    }
    if proxy:
        pools = ProxyManager(
            re.sub(r"//.*@", "//", proxy),  # urllib3's errors would quote the password
            proxy_headers=ProxyConfiguration().proxy_headers_for(proxy),
            proxy_ssl_context=context,
            **options,
        )
    else:
        pools = PoolManager(**options)
    pools.pool_classes_by_scheme = {"http": AWSHTTPConnectionPool, "https": AWSHTTPSConnectionPool}
    return pools


def _trusting(ca_bundle: str) -> ssl.SSLContext:
    """A context for all connections. Given the file, urllib3 would read it again for each."""
    from urllib3.exceptions import SSLError

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # checks the certificate and the host's name
    try:
        context.load_verify_locations(ca_bundle)
    except OSError as error:
        raise SSLError(f"cannot read the authorities in {ca_bundle!r}: {error}") from None
    return context
