"""Makes one request through botocore. No other file imports boto3 or botocore."""

import os
import re
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from functools import cache, partial
from typing import Any, Literal, NamedTuple

from gradientmail.errors import MissingExtra
from gradientmail.mailbox.quota import Quota, stated_quota
from gradientmail.mailbox.s3.errors import (
    ARGUMENTS,
    CREDENTIALS,
    FOREIGN,
    NETWORK,
    NO_ANSWER,
    TLS,
    Failure,
)

CONNECT_SECONDS = 15.0
"""Seconds allowed for connecting, and for sending each chunk over a new connection."""
CONTINUE_BYTES = 2**20
"""A body of at least this many bytes waits for "100 Continue", so a refused one is not sent."""

REQUIRED_FIELDS = {
    **dict.fromkeys(("get_object", "put_object", "upload_part"), "ETag"),
    "create_multipart_upload": "UploadId",
    "complete_multipart_upload": "ETag",
    "list_objects_v2": "IsTruncated",
}
"""By operation, a field that every successful answer of S3 has. A proxy's 200 lacks it."""

type Addressing = Literal["auto", "path", "virtual"]
type Checksums = Literal["when_supported", "when_required"]


class Keys(NamedTuple):
    """An access key and its secret."""

    access_key: str
    secret_key: str


@dataclass(frozen=True, slots=True)
class Options:
    """The connection settings of an S3 client. ``S3Mailbox`` documents them as its arguments."""

    endpoint_url: str | None
    region: str | None
    connections: int
    addressing: Addressing
    checksums: Checksums
    parameters: Mapping[str, str | bytes]
    find_keys: Callable[[], Keys] | None = None
    """Replaces boto3's search for credentials, and raises if there are none."""
    hints: Mapping[str | int, str] = field(default_factory=dict)
    """Advice that replaces the entries of ``errors.HINTS``."""
    part_bytes: int = 0
    """The size of an upload's parts, if the store asks for one."""


def require_boto3() -> None:
    """Raise ``MissingExtra`` unless boto3 can be imported, and is new enough."""
    try:
        import boto3
        from botocore.response import StreamingBody
    except ImportError as error:
        raise MissingExtra("s3", "boto3") from error
    if not hasattr(StreamingBody, "readinto"):  # the newest feature that the mailbox uses
        raise MissingExtra("s3", "boto3", too_old=boto3.__version__)


def stored_keys(profile: str) -> Iterator[Keys]:
    """Yield the keys in the environment, then those of AWS_PROFILE, ``profile`` and the default.

    Unlike boto3's own search, it asks no service and starts no program.
    """
    import botocore.session

    profiles = botocore.session.get_session().full_config["profiles"]
    names = os.environ.get("AWS_PROFILE"), profile, "default"
    environment = {name.lower(): value for name, value in os.environ.copy().items()}
    for place in (environment, *(profiles.get(name, {}) for name in names)):
        access_key = place.get("aws_access_key_id", "").strip()
        secret_key = place.get("aws_secret_access_key", "").strip()
        if access_key and secret_key:
            yield Keys(access_key, secret_key)


class Client:
    """Sends requests to S3, with the credentials that boto3 finds at the first one. Thread-safe."""

    def __init__(self, options: Options, quotas: dict[bool, Quota]) -> None:
        """``quotas`` gets what each answer states, under whether the request has read an object."""
        self._options = options
        self._quotas = quotas
        self._lock = threading.Lock()
        self._session: Any = None
        self._clients: dict[float, Any] = {}  # botocore fixes the timeout for each client
        self.endpoint = ""
        """The store's URL, known from the first request on: boto3's configuration may name it."""

    def request(self, operation: str, timeout: float, params: Mapping[str, Any]) -> Any:
        """Return the store's answer, or a ``Failure``. It waits ``timeout`` seconds for each byte.

        Each operation also gets those of the options' ``parameters`` that it takes.
        """
        try:
            client = self._signed_in(timeout)
        except Exception as error:  # credentials come from files, programs and services
            cause = _failure_of(error)
            words = f"no valid credentials or configuration: {cause or error}"
            code = NETWORK if cause and cause.is_transient else CREDENTIALS
            return Failure(NO_ANSWER, code, words)
        name = client.meta.method_to_api_mapping[operation]
        taken = client.meta.service_model.operation_model(name).input_shape.members
        extra = {key: value for key, value in self._options.parameters.items() if key in taken}
        try:
            answer = getattr(client, operation)(**extra, **params)
        except Exception as error:
            failure = _failure_of(error)
            if failure is None:
                raise
            return failure
        return _foreign(operation, answer) or answer

    def _signed_in(self, timeout: float) -> Any:
        """The client for ``timeout``. Fetching the keys here tells their errors from S3's."""
        with self._lock:
            self._session = self._session or _new_session(self._options)
            credentials = self._session.get_credentials()
            if credentials is None:
                raise LookupError("boto3 found no credentials")
            if timeout not in self._clients:
                client = _new_client(self._session, self._options, timeout)
                client.meta.events.register("after-call.s3", partial(_note_quota, self._quotas))
                self._clients[timeout] = client
                self.endpoint = client.meta.endpoint_url
        keys = credentials.get_frozen_credentials()
        if not f"{keys.access_key}{keys.token}".isprintable():  # urllib3's error would quote them
            raise ValueError("the access key or the session token contains a line break")
        return self._clients[timeout]


def _new_session(options: Options) -> Any:
    import botocore.session

    session = botocore.session.get_session()
    if options.region is not None:  # also for the service that issues keys
        session.set_config_variable("region", options.region)
    if options.find_keys is not None:
        session.set_credentials(*options.find_keys())
    session.register_component("data_loader", _loader())
    parsers = session.get_component("response_parser_factory")
    parsers.set_parser_defaults(timestamp_parser=_parse_time)
    return session


def _new_client(session: Any, options: Options, timeout: float) -> Any:
    from botocore.config import Config

    # The signature needs the body's hash only if no checksum covers the body.
    signs_bodies = options.checksums == "when_required"
    config = Config(
        max_pool_connections=options.connections,
        connect_timeout=CONNECT_SECONDS,
        read_timeout=timeout,
        tcp_keepalive=True,
        retries={"total_max_attempts": 1, "mode": "standard"},  # RetryingMailbox reports each try
        request_checksum_calculation=options.checksums,
        response_checksum_validation="when_required",  # the reader checks the sha256
        s3={"addressing_style": options.addressing, "payload_signing_enabled": signs_bodies},
        user_agent_extra="gradientmail",
    )
    client = session.create_client("s3", endpoint_url=options.endpoint_url, config=config)
    client.meta.events.register("before-send.s3.PutObject", _send_small_body_at_once)
    client.meta.events.register("response-received.s3.HeadBucket", _follow_only_regions)
    return client


@cache
def _loader() -> Any:
    """The loader of S3's service description, shared by all clients of the process."""
    from botocore.loaders import create_loader

    return create_loader()


def _parse_time(value: Any) -> datetime:
    """Parse a timestamp. A listing has one for each key, and botocore's own parser is slow."""
    from botocore.utils import parse_timestamp

    if isinstance(value, str) and value.endswith("Z"):
        with suppress(ValueError):
            return datetime.fromisoformat(value)
    return parse_timestamp(value)


def _note_quota(quotas: dict[bool, Quota], http_response: Any, model: Any, **_: Any) -> None:
    if quota := stated_quota(http_response.headers):
        quotas[model.name == "GetObject"] = quota


def _send_small_body_at_once(request: Any, **_: Any) -> None:
    """Save a round trip: botocore waits for "100 Continue" only if the header's value is bytes.

    The header stays, since MinIO would otherwise drop the connection after a 412.
    """
    if "Expect" in request.headers and int(request.headers["Content-Length"]) < CONTINUE_BYTES:
        request.headers["Expect"] = "100-continue"


def _follow_only_regions(response_dict: Any, **_: Any) -> None:
    """After a redirect, botocore asks for the region. It would recurse if that is redirected."""
    if response_dict is not None and "x-amz-bucket-region" not in response_dict["headers"]:
        status = response_dict["status_code"]
        target = response_dict["headers"].get("location", "")
        if 300 <= status < 400:
            target = re.sub(r"(?<=//)[^/]*@|[?#].*", "", target)  # these parts may be secret
            raise Failure(status, FOREIGN, f"the answer is a redirect to {target!r}")


def _foreign(operation: str, answer: Any) -> Failure | None:
    """A failure if a successful answer is not the store's, such as a proxy's maintenance page."""
    status = answer["ResponseMetadata"]["HTTPStatusCode"]
    headers = answer["ResponseMetadata"]["HTTPHeaders"]
    has_id = "x-amz-request-id" in headers or "x-amzn-requestid" in headers
    is_page = "text/html" in headers.get("content-type", "") and not has_id
    if operation not in REQUIRED_FIELDS or (REQUIRED_FIELDS[operation] in answer and not is_page):
        return None
    if "Body" in answer:
        answer["Body"].close()
    flaw = "is a web page" if is_page else f"has no {REQUIRED_FIELDS[operation]}"
    return Failure(status, FOREIGN, f"the answer with status {status} {flaw}")


def _failure_of(error: Exception) -> Failure | None:
    """Describe an error of botocore; None for any other. The result refers to no frames."""
    from botocore import exceptions as boto
    from botocore.parsers import ResponseParserError

    words = re.sub(r"//\S*@", "//...@", f"{type(error).__name__}: {error}")  # a proxy's password
    match error:
        case Failure():
            return Failure(error.status, error.code, str(error))
        case boto.ClientError():
            return _refusal(error.response)
        case boto.SSLError() if "EOF" not in words:
            return Failure(NO_ANSWER, TLS, words)
        case boto.ConnectionError() | boto.HTTPClientError() | ResponseParserError():
            return Failure(NO_ANSWER, NETWORK, words)
        case boto.BotoCoreError():
            return Failure(NO_ANSWER, ARGUMENTS, words)
        case _:
            return None


def _refusal(answer: Any) -> Failure:
    """Describe an answer with an error status."""
    status = answer["ResponseMetadata"]["HTTPStatusCode"]
    error = answer.get("Error", {})
    # If the answer has no code, botocore puts the status in its place.
    code = str(error.get("Code") or "").removeprefix(str(status))
    message = " ".join(str(error[field]) for field in ("Message", "Details") if error.get(field))
    words = f"the answer is {status}"
    if code:
        words += f" {code}"
    if message:
        words += f" ({message})"
    may_be_proxy = not code and status in (303, 308, 401, 403, 404, 407)
    return Failure(status, FOREIGN if may_be_proxy else code, words)
