"""Makes one request to a bucket.

botocore finds the credentials, and prepares one request of each operation without sending it. That
``Route`` has the address and the headers that the configuration leads to. Every request of the
operation is a copy of it, since a call of botocore takes over twice the CPU time of such a copy.
"""

import hashlib
import os
import re
import threading
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cache
from typing import Any, Literal
from urllib.parse import quote, urlsplit

from gradientmail.errors import MissingExtra
from gradientmail.mailbox.base import Abandoned
from gradientmail.mailbox.s3.answers import Answer, refusal
from gradientmail.mailbox.s3.body import Body
from gradientmail.mailbox.s3.errors import ARGUMENTS, CREDENTIALS, NETWORK, NO_ANSWER, TLS, Failure
from gradientmail.mailbox.s3.server import CONNECT_SECONDS, Server, network_errors, network_failure
from gradientmail.mailbox.s3.signing import UNSIGNED_PAYLOAD, Keys, signed

OLDEST_BOTO3 = (1, 41)
ANY_KEY = "-"
"""The key in the requests that botocore prepares."""

type Addressing = Literal["auto", "path", "virtual"]
type Checksums = Literal["when_supported", "when_required"]


@dataclass(frozen=True, slots=True)
class Options:
    """How to reach a store. ``S3Mailbox`` describes these."""

    endpoint_url: str | None
    region: str | None
    connections: int
    addressing: Addressing
    checksums: Checksums
    parameters: Mapping[str, str | bytes]


@dataclass(frozen=True, slots=True)
class Request:
    """One of boto3's operations, and what this request adds to others of that operation."""

    operation: str
    key: str = ""
    query: Mapping[str, str] = field(default_factory=dict)
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes | Body = b""


@dataclass(frozen=True, slots=True, repr=False)
class Route:
    """What all requests of one operation have in common."""

    server: Server
    method: str
    path: str
    """An object's key follows it."""
    query: str
    headers: Mapping[str, str]
    prepared: Any
    """botocore's own description: the operation's ``name``, its ``context`` and its ``signer``."""

    def target(self, request: Request) -> str:
        """The path and the query of ``request``, percent-encoded."""
        fields = [self.query] if self.query else []
        fields += [f"{name}={quote(value, safe='')}" for name, value in request.query.items()]
        path = self.path + quote(request.key)
        return f"{path}?{'&'.join(fields)}" if fields else path


def require_boto3() -> None:
    """Raise ``MissingExtra`` unless boto3 can be imported, and is new enough."""
    try:
        import boto3
    except ImportError as error:
        raise MissingExtra("s3", "boto3") from error
    if tuple(map(int, boto3.__version__.split(".")[:2])) < OLDEST_BOTO3:
        raise MissingExtra("s3", "boto3", too_old=boto3.__version__)


class Client:
    """Connections with the credentials that boto3 finds at the first request. Thread-safe."""

    def __init__(self, bucket: str, options: Options) -> None:
        self._bucket = bucket
        self._options = options
        self._lock = threading.Lock()
        self._session: Any = None
        self._region: str | None = None  # until the store corrects the configuration's
        self._clients: dict[str | None, Any] = {}
        self._routes: dict[tuple[str | None, str], Route] = {}
        self._servers: dict[str, Server] = {}
        self.endpoint = ""
        """The store's URL, known from the first request on: boto3's configuration may name it."""

    def request(self, request: Request, timeout: float) -> Answer | Failure:
        """Return the store's answer, or what has failed. It waits ``timeout`` seconds for a byte.

        Each operation also gets those of the options' ``parameters`` that it takes. If the store
        redirects to another region, this request and all later ones go there.
        """
        region = self._region
        answer = self._send(request, region, timeout)
        if isinstance(answer, Answer) and answer.is_redirect:
            named = self._region_in(answer, timeout)
            if named and named != region:
                self._region = named
                answer = self._send(request, named, timeout)
        if isinstance(answer, Failure):
            return answer
        return answer.failure(request.operation) or answer

    def _region_in(self, answer: Answer, timeout: float) -> str:
        """The region that a redirect points to, or "". If it names none, the store is asked."""
        region = answer.region
        if not region:
            asked = self._send(Request("head_bucket"), self._region, timeout)
            region = asked.region if isinstance(asked, Answer) else ""
        return region if re.fullmatch(r"[a-zA-Z0-9-]{1,63}", region) else ""

    def _send(self, request: Request, region: str | None, timeout: float) -> Answer | Failure:
        try:
            client, keys = self._signed_in(region)
        except Exception as error:  # credentials come from files, programs and services
            cause = _failure_of(error)
            words = f"no valid credentials or configuration: {cause or error}"
            code = NETWORK if cause and cause.is_transient else CREDENTIALS
            return Failure(NO_ANSWER, code, words)
        where = self.endpoint
        try:
            route = self._route(client, region, request.operation)
            where = route.server.origin
            target = route.target(request)
            headers = self._signed(route, target, request, keys)
            response = route.server.exchange(route.method, target, headers, request.body, timeout)
            return Answer.read(request.operation, response)
        except (*network_errors(), Abandoned) as error:
            return network_failure(error, where)
        except Exception as error:
            failure = _failure_of(error)
            if failure is None:
                raise
            return failure

    def _signed_in(self, region: str | None) -> tuple[Any, Keys]:
        """Return botocore's client for ``region``, and credentials that are valid now."""
        with self._lock:
            self._session = self._session or _new_session(self._options.region)
            credentials = self._session.get_credentials()
            if credentials is None:
                raise LookupError("boto3 has found none")
            if region not in self._clients:
                self._clients[region] = _new_client(self._session, self._options, region)
                self.endpoint = self._clients[region].meta.endpoint_url
        keys = credentials.get_frozen_credentials()
        if not f"{keys.access_key}{keys.token}".isprintable():  # they go into headers
            raise ValueError("the access key or the session token contains a line break")
        return self._clients[region], keys

    def _route(self, client: Any, region: str | None, operation: str) -> Route:
        with self._lock:
            if (region, operation) not in self._routes:
                self._routes[region, operation] = self._new_route(client, operation)
            return self._routes[region, operation]

    def _new_route(self, client: Any, operation: str) -> Route:
        name = client.meta.method_to_api_mapping[operation]
        taken = client.meta.service_model.operation_model(name).input_shape.members
        given = {"Bucket": self._bucket, "Key": ANY_KEY, **self._options.parameters}
        prepared = getattr(client, operation)(**{key: given[key] for key in given if key in taken})
        url = urlsplit(prepared["url"])
        origin = f"{url.scheme}://{url.netloc}"
        if origin not in self._servers:
            connections = self._options.connections
            self._servers[origin] = _new_server(self._session, client, origin, connections)
        server = self._servers[origin]
        path = url.path.removesuffix(ANY_KEY) if "Key" in taken else url.path or "/"
        headers = {"Host": server.host, **prepared["headers"]}
        return Route(server, prepared["method"], path, url.query, headers, prepared)

    def _signed(self, route: Route, target: str, request: Request, keys: Keys) -> dict[str, str]:
        """The headers of ``request``, with its signature."""
        headers = {**route.headers, **request.headers}
        context = route.prepared["context"]
        if context["auth_type"] not in ("v4", "s3v4"):
            return _signed_by_botocore(route, target, headers, request)
        body = request.body
        if self._options.checksums == "when_supported":  # a checksum covers the body
            body_hash = UNSIGNED_PAYLOAD
        elif isinstance(body, Body):
            body_hash = body.sha256().hex()
        else:
            body_hash = hashlib.sha256(body).hexdigest()
        region = context["signing"]["region"]
        service = context["signing"]["signing_name"]
        return signed(
            route.method, target, headers, body_hash, keys=keys, region=region, service=service
        )


def _signed_by_botocore(
    route: Route, target: str, headers: Mapping[str, str], request: Request
) -> dict[str, str]:
    """Sign in any other way: with a directory bucket's session, or for several regions."""
    from botocore.awsrequest import AWSRequest

    if isinstance(request.body, Body):
        request.body.seek(0)
    copy = AWSRequest(route.method, route.server.origin + target, headers, request.body)
    copy.context.update(route.prepared["context"])
    route.prepared["signer"].sign(route.prepared["name"], copy)
    return dict(copy.headers.items())


def _new_session(region: str | None) -> Any:
    import botocore.session

    session = botocore.session.get_session()
    if region is not None:
        session.set_config_variable("region", region)  # also for the service that issues keys
    session.register_component("data_loader", _loader())
    return session


def _new_client(session: Any, options: Options, region: str | None) -> Any:
    """A client whose operations return their requests instead of sending them."""
    from botocore.config import Config

    signs_bodies = options.checksums == "when_required"
    config = Config(
        connect_timeout=CONNECT_SECONDS,
        retries={"total_max_attempts": 1, "mode": "standard"},  # RetryingMailbox reports each try
        parameter_validation=False,  # a route lacks what differs between requests
        request_checksum_calculation="when_required",  # ``Bucket`` adds the checksums
        response_checksum_validation="when_required",  # the reader checks the sha256
        s3={"addressing_style": options.addressing, "payload_signing_enabled": signs_bodies},
        user_agent_extra="gradientmail",
    )
    client = session.create_client("s3", region, endpoint_url=options.endpoint_url, config=config)
    client.meta.events.register_last("before-call.s3", _keep_unsent)
    return client


def _keep_unsent(model: Any, params: Any, request_signer: Any, **_: Any) -> Any:
    """Answer a call with its own request, as botocore's ``Stubber`` would with a canned one."""
    from botocore.awsrequest import AWSResponse
    from botocore.compat import HTTPHeaders

    if model.name == "CreateSession":  # botocore fetches a directory bucket's credentials
        return None
    prepared = {**params, "name": model.name, "signer": request_signer}
    metadata = {"HTTPHeaders": HTTPHeaders()}
    return AWSResponse("", 200, HTTPHeaders(), None), {**prepared, "ResponseMetadata": metadata}


def _new_server(session: Any, client: Any, origin: str, connections: int) -> Server:
    """A server that is reached through the proxy, and trusted by the authorities, of ``client``."""
    from botocore.httpsession import ProxyConfiguration, get_cert_path
    from botocore.utils import get_environ_proxies

    proxies = ProxyConfiguration(get_environ_proxies(client.meta.endpoint_url))
    named = session.get_config_variable("ca_bundle") or os.environ.get("REQUESTS_CA_BUNDLE")
    ca_bundle = str(named or get_cert_path(verify=True))
    return Server(origin, proxies.proxy_url_for(origin), ca_bundle, connections)


@cache
def _loader() -> Any:
    """The loader of S3's service description, shared by all clients of the process."""
    from botocore.loaders import create_loader

    return create_loader()


def _failure_of(error: Exception) -> Failure | None:
    """Describe an error of botocore; None for any other. The result refers to no frames."""
    from botocore import exceptions as boto
    from botocore.parsers import ResponseParserError

    words = re.sub(r"//\S*@", "//...@", f"{type(error).__name__}: {error}")  # a proxy's password
    match error:
        case boto.ClientError():
            status = error.response["ResponseMetadata"]["HTTPStatusCode"]
            return refusal(status, error.response.get("Error", {}))
        case boto.SSLError() if "EOF" not in words:
            return Failure(NO_ANSWER, TLS, words)
        case boto.ConnectionError() | boto.HTTPClientError() | ResponseParserError():
            return Failure(NO_ANSWER, NETWORK, words)
        case boto.BotoCoreError():
            return Failure(NO_ANSWER, ARGUMENTS, words)
        case _:
            return None
