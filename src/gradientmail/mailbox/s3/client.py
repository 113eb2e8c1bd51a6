"""The boto3 client behind ``S3Mailbox``. No other file imports boto3 or botocore."""

import base64
import difflib
import hashlib
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from functools import cache
from pathlib import Path
from typing import Any, Literal
from urllib.parse import unquote, urlsplit
from weakref import WeakKeyDictionary

from gradientmail.errors import MailboxRefused, MissingExtra
from gradientmail.mailbox.s3.answers import AnswerCheck, drop_error_namespace, keep_words

CONNECT_SECONDS = 15.0
"""Seconds allowed for connecting, and for sending each chunk over a new connection."""
READ_SECONDS = 30.0
"""Seconds to wait for the next bytes of an answer before dropping the connection."""

type Addressing = Literal["auto", "path", "virtual"]
type Checksums = Literal["when_supported", "when_required"]

SIGNATURE = "gradientmail-s3v4"
PROXY_HOST = r"([\w.~-]+|\[[^]]+\])(:\d*)?(/(?!/)\S*)?"
"""Matches the end of a proxy's URL: its host, any port, and any path."""

PARAMETERS = (
    "RequestPayer",
    "ExpectedBucketOwner",
    "ServerSideEncryption",
    "SSEKMSKeyId",
    "SSEKMSEncryptionContext",
    "SSECustomerAlgorithm",
    "SSECustomerKey",
    "StorageClass",
    "ACL",
)
"""Parameters that a bucket may require with each request, by boto3's names."""
SECRET_PARAMETERS = ("SSECustomerKey",)
KEY_BYTES = 32
"""The length of an ``SSECustomerKey`` in bytes."""

_credentials: WeakKeyDictionary[Any, tuple[Any, object]] = WeakKeyDictionary()
"""By client, its temporary credentials and the ``credentials_stamp`` from before their lookup."""


def did_you_mean(name: object, known: Sequence[str]) -> str:
    """The end of an error about an unknown name: the closest known name, then all of them."""
    near = difflib.get_close_matches(str(name), known, n=1, cutoff=0.5)
    return (f" (did you mean {near[0]}?)" if near else "") + f"; there are {', '.join(known)}"


def check_parameters(parameters: Mapping[str, str | bytes]) -> dict[str, str | bytes]:
    """Return a copy; ``ValueError`` for a name outside ``PARAMETERS`` or an unusable value."""
    checked = dict(parameters)
    for name, value in parameters.items():
        if name not in PARAMETERS:
            raise ValueError(f"unknown {name!r} in parameters{did_you_mean(name, PARAMETERS)}")
        if name == "SSECustomerKey" and value and isinstance(value, str | bytes):
            checked[name] = _customer_key(value)
            checked.setdefault("SSECustomerAlgorithm", "AES256")  # the only one that S3 has
        elif not isinstance(value, str) or not value:
            raise ValueError(f"{name} in parameters must be a non-empty string")
        elif "\n" in value or "\r" in value:
            raise ValueError(
                f"{name} in parameters contains a line break, which no header can carry: remove it"
            )
    return checked


def _customer_key(given: str | bytes) -> bytes:
    """Return the key's raw bytes, decoding base64 if needed. boto3 encodes them itself."""
    with suppress(ValueError):
        if len(key := base64.b64decode(given.strip(), validate=True)) == KEY_BYTES:
            return key
    return given.encode(errors="surrogateescape") if isinstance(given, str) else given


def taken_by(client: Any, operation: str) -> frozenset[str]:
    """The names of all parameters that an operation of ``client`` takes."""
    meta = client.meta
    model = meta.service_model.operation_model(meta.method_to_api_mapping[operation])
    return frozenset(model.input_shape.members)


def check_endpoint(value: str, name: str) -> str:
    """Return ``value`` if it is a server's address, else raise ``ValueError`` about ``name``.

    The address appears in logs, so it must not contain credentials.
    """
    if "@" in value:
        raise ValueError(f"credentials do not belong in {name}; boto3 finds them itself")
    with suppress(ValueError):  # an invalid host or port
        parts = urlsplit(value)
        is_whole = bool(parts.hostname) and parts.port != 0 and not re.search(r"[?#\s]", value)
        if parts.scheme in ("http", "https") and is_whole:
            return value
    shown = re.sub(r"(?s)\?.+", "?...", value)  # a query may hold a token or a signature
    raise ValueError(f"{name} must be like https://host or http://host:port, not {shown!r}")


def require_boto3() -> None:
    """Raise ``MissingExtra`` unless boto3 can be imported, and is new enough."""
    try:
        import boto3
        from botocore.response import StreamingBody
    except ImportError as error:
        raise MissingExtra("s3", "boto3") from error
    if not hasattr(StreamingBody, "readinto"):  # the newest feature that the mailbox uses
        raise MissingExtra("s3", "boto3", too_old=boto3.__version__)


def credentials_stamp() -> object:
    """A value that changes if one of boto3's files of credentials and profiles is rewritten."""
    import botocore.session

    session, stamps = botocore.session.get_session(), list[object]()
    for name in ("credentials_file", "config_file"):
        with suppress(OSError, RuntimeError):  # there is no such file, or no home folder
            status = Path(session.get_config_variable(name)).expanduser().stat()
            stamps.append((status.st_ino, status.st_mtime_ns, status.st_size))
    return stamps


def renews_from_old_keys(client: Any) -> bool:
    """Whether the client's temporary credentials are due for renewal, and their files have changed.

    If a role's source key is revoked, botocore raises nothing for five minutes. It retries the
    renewal with each request, and logs a traceback each time.
    """
    credentials, stamp = _credentials.get(client, (None, None))
    return credentials is not None and credentials.refresh_needed() and stamp != credentials_stamp()


def make_client(
    *,
    endpoint_url: str | None,
    region: str | None,
    connections: int,
    addressing: Addressing,
    checksums: Checksums,
) -> Any:
    """A client with credentials from boto3's default chain, looked up now. Safe from any thread.

    boto3's retries are off: ``RetryingMailbox`` retries, and reports each failure to the user.
    """
    import boto3
    import botocore.auth
    import botocore.session
    from botocore.config import Config
    from botocore.credentials import RefreshableCredentials

    botocore.auth.AUTH_TYPE_MAPS.setdefault(SIGNATURE, _signature())
    session, stamp = botocore.session.get_session(), credentials_stamp()
    session.register_component("data_loader", _loader())
    session.get_component("response_parser_factory").set_parser_defaults(timestamp_parser=_time)
    client = boto3.session.Session(botocore_session=session).client(
        "s3",
        endpoint_url=endpoint_url,
        region_name=region,
        config=Config(
            max_pool_connections=connections,
            connect_timeout=CONNECT_SECONDS,
            read_timeout=READ_SECONDS,
            tcp_keepalive=True,
            retries={"total_max_attempts": 1, "mode": "standard"},
            request_checksum_calculation=checksums,
            response_checksum_validation="when_required",  # the reader checks the sha256
            s3={"addressing_style": addressing},
            user_agent_extra="gradientmail",
        ),
    )
    _check_proxy(client.meta.endpoint_url)
    _register_hooks(client.meta.events, checksums)
    with suppress(AttributeError):  # botocore has no public way to choose its connections
        client._endpoint.http_session._pool_classes_by_scheme.update(_pools())  # noqa: SLF001
    # ``get_credentials`` would search again if there are none, which can take seconds.
    if isinstance(credentials := getattr(session, "_credentials", None), RefreshableCredentials):
        _credentials[client] = credentials, stamp
    return client


def _check_proxy(endpoint: str) -> None:
    """Raise ``MailboxRefused`` if boto3 cannot use the environment's proxy for ``endpoint``.

    boto3 would report a failed connection, and quote the proxy's password.
    """
    from botocore.utils import get_environ_proxies

    scheme = urlsplit(endpoint).scheme
    proxy = get_environ_proxies(endpoint).get(scheme)
    if not proxy:
        return
    with suppress(ValueError):  # an invalid host or port
        url = proxy if re.match(r"(\w+:)?//", proxy) else f"//{proxy}"
        parts, (login, _, address) = urlsplit(url), url.partition("//")[2].rpartition("@")
        is_http = not parts.scheme or proxy.startswith(("http:", "https:"))
        is_plain = unquote(login).isascii() and not re.search(r"[/?#\\]", login)
        is_whole = bool(parts.hostname) and parts.port != 0 and re.fullmatch(PROXY_HOST, address)
        if is_http and is_plain and is_whole:
            return
    fault = (
        "names a SOCKS proxy, which boto3 cannot use: name an HTTP proxy"
        if proxy.lower().startswith("socks")
        else "must be like http://host:port or http://user:password@host:port, without quotes, "
        "spaces or a line break. User and password must be ASCII, with %23 for #, %2F for /, %3F "
        "for ? and %5C for a backslash. Correct it"
    )
    raise MailboxRefused(
        f"the variable {scheme.upper()}_PROXY (or {scheme}_proxy) {fault}, or add the store's host "
        "to NO_PROXY"
    )


def _register_hooks(events: Any, checksums: Checksums) -> None:
    """Change how a client signs and sends requests, and how it reads answers."""
    for operation in ("PutObject", "UploadPart"):
        events.register(f"choose-signer.s3.{operation}", _choose)
    events.register_first("needs-retry.s3.HeadBucket", _follow_only_regions)
    events.register("before-send.s3", _headers_as_text)
    events.register("before-parse.s3", drop_error_namespace)
    events.register("response-received.s3", AnswerCheck())
    events.register("response-received.s3", keep_words)
    if checksums == "when_required":
        events.register_last("before-call.s3.DeleteObjects", _sum_by_md5)


@cache
def _pools() -> dict[str, type[Any]]:
    """By scheme, a pool of connections that cope with early and late answers to an upload."""
    from http.client import HTTPConnection

    from botocore.awsrequest import AWSHTTPConnectionPool, AWSHTTPSConnectionPool

    from gradientmail.mailbox.s3.connections import EarlyAnswers, LateAnswers

    def adapted(pool: Any) -> type[Any]:
        if not issubclass(pool.ConnectionCls, HTTPConnection):  # urllib3-future has its own
            return pool
        connection = type("Connection", (EarlyAnswers, LateAnswers, pool.ConnectionCls), {})
        return type(pool.__name__, (pool,), {"ConnectionCls": connection})

    return {"http": adapted(AWSHTTPConnectionPool), "https": adapted(AWSHTTPSConnectionPool)}


@cache
def _loader() -> Any:
    """The loader of S3's service description, shared by all clients of the process."""
    from botocore.loaders import create_loader

    return create_loader()


def _time(value: Any) -> datetime:
    """Parse a timestamp. A listing has one for each key, and botocore's own parser is slow."""
    from botocore.utils import parse_timestamp

    if isinstance(value, str) and value.endswith("Z"):
        with suppress(ValueError):
            return datetime.fromisoformat(value)
    return parse_timestamp(value)


def _signature() -> type[Any]:
    """An S3 signer that uses a body's precomputed hash (``Body.sha256``)."""
    from botocore.auth import UNSIGNED_PAYLOAD, S3SigV4Auth

    class KnownHash(S3SigV4Auth):
        def payload(self, request: Any) -> str:
            """The body's hash for the store to check, or the marker for an unsigned body."""
            body = request.body
            if hasattr(body, "sha256"):
                return body.sha256 or UNSIGNED_PAYLOAD
            return super().payload(request)

    return KnownHash


def _choose(signature_version: str, **_: Any) -> str | None:
    return SIGNATURE if signature_version in ("v4", "s3v4") else None


def _follow_only_regions(request_dict: Any, response: Any, **_: Any) -> None:
    """Stop botocore from following a redirect of ``HeadBucket`` that names no region.

    After a redirect without a region, botocore sends a ``HeadBucket`` to find the region. If that
    request were redirected in the same way, botocore would recurse without end.
    """
    if response is not None and "x-amz-bucket-region" not in response[0].headers:
        request_dict["context"].setdefault("s3_redirect", {})["redirected"] = True


def _headers_as_text(request: Any, **_: Any) -> None:
    """Decode the header values that botocore has encoded. The same bytes are sent.

    After a 303, urllib3 copies the request's headers. It fails on bytes, and the answer is lost.
    """
    for name, value in list(request.headers.items()):
        if isinstance(value, bytes):
            request.headers[name] = value.decode("latin-1")


def _sum_by_md5(params: Any, **_: Any) -> None:
    """Give a batch deletion its required checksum as MD5, which every store supports."""
    params["context"].pop("checksum", None)
    for name in [name for name in params["headers"] if name.lower().startswith("x-amz-checksum")]:
        del params["headers"][name]
    digest = hashlib.md5(params["body"], usedforsecurity=False).digest()
    params["headers"]["Content-MD5"] = base64.b64encode(digest).decode()
