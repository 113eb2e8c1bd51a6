"""A mailbox sends the requests that boto3 would send. Nothing here reaches a socket."""

import re
from contextlib import suppress
from urllib.parse import urlsplit

import botocore.session
import pytest
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials
from tests.mailbox.s3 import servers

from gradientmail import MailboxUnavailable, S3Mailbox
from gradientmail.mailbox.s3.client import _loader
from gradientmail.mailbox.s3.server import Server

NAME = "run/a b+é%~&=?#.json"
TOKEN = "to/ken=="
ENCRYPTED = {
    "SSECustomerAlgorithm": "AES256",
    "SSECustomerKey": b"k" * 32,
    "RequestPayer": "requester",
    "ExpectedBucketOwner": "two  words",
}
OUTPOST = "arn:aws:s3-outposts:us-west-2:123456789012:outpost/op-01234567890123456/accesspoint/a"
CASES = {
    "no region": ("bucket", {}, ""),
    "dots": ("a.b.c", {"region": "eu-west-1"}, ""),
    "path": ("bucket", {"region": "cn-north-1", "addressing": "path"}, ""),
    "virtual": ("bucket", {"endpoint_url": "https://Store.test:443", "addressing": "virtual"}, ""),
    "folder": ("bucket", {"endpoint_url": "http://[::1]:9000/storage/s3", "region": "auto"}, ""),
    "access point": ("arn:aws:s3:us-west-2:123456789012:accesspoint/a", {}, "region=eu-west-1"),
    "outpost": (OUTPOST, {"region": "us-west-2"}, ""),
    "configured": ("bucket", {}, "region=us-east-2\nuse_fips_endpoint=true"),
    "named version": ("bucket", {"region": "eu-west-1"}, "s3=\n signature_version=s3v4"),
    "parameters": ("bucket", {"parameters": ENCRYPTED}, ""),
}


class Unsent(Exception):
    """Ends a call of boto3 before its request is sent."""


def essence(method, url, headers):
    """What decides how a store answers: all but the time, the client's name and the signature."""
    parts = urlsplit(url)
    text = {
        name.lower(): value if isinstance(value, str) else value.decode()
        for name, value in headers.items()
    }
    kept = {name: text[name] for name in text if re.match("x-amz-(?!date)|range|if-", name)}
    scope = re.search(r"Credential=\w+/\d+/(\S+),", text["authorization"])[1]
    port = None if parts.port == 443 else parts.port
    return method, parts.hostname, port, parts.path, sorted(parts.query.split("&")), kept, scope


def is_signed(method, url, headers):
    """Whether botocore's signer arrives at the same signature."""
    _, region, service = re.search(r"/(\d+)/(.+)/(.+)/aws4", headers["Authorization"]).groups()
    others = {name: value for name, value in headers.items() if name != "Authorization"}
    request = AWSRequest(method, url, others)
    request.context["timestamp"] = headers["X-Amz-Date"]
    signer = S3SigV4Auth(Credentials(servers.KEY, servers.SECRET, TOKEN), service, region)
    text = signer.string_to_sign(request, signer.canonical_request(request))
    return headers["Authorization"].endswith(f"Signature={signer.signature(text, request)}")


@pytest.mark.parametrize("case", CASES)
def test_addresses_headers_and_signatures_are_those_of_boto3(case, monkeypatch, tmp_path):
    name, options, configuration = CASES[case]
    (tmp_path / "config").write_text(f"[default]\n{configuration}\n")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    monkeypatch.setenv("AWS_SESSION_TOKEN", TOKEN)
    ours = []
    theirs = []

    def exchange(server, method, target, headers, *_):
        ours.append((method, server.origin + target, headers))
        raise ConnectionError

    def keep(request, **_):
        theirs.append((request.method, request.url, request.headers))
        raise Unsent

    monkeypatch.setattr(Server, "exchange", exchange)
    box = S3Mailbox(name, "run", request_checksums="when_required", **options)
    bucket = box._connections().bucket
    for call, *arguments in (
        (bucket.put, NAME, b"data"),
        (bucket.open, NAME, 0, 10),
        (bucket.list_names, "run/a b", NAME),
        (bucket.delete, NAME),
    ):
        with pytest.raises(MailboxUnavailable):
            call(*arguments)

    config = Config(
        request_checksum_calculation="when_required",
        response_checksum_validation="when_required",
        s3={"addressing_style": options.get("addressing", "auto"), "payload_signing_enabled": True},
    )
    session = botocore.session.get_session()
    session.register_component("data_loader", _loader())  # has read the service's description
    s3 = session.create_client(
        "s3", options.get("region"), endpoint_url=options.get("endpoint_url"), config=config
    )
    s3.meta.events.register("before-send", keep)
    given = options.get("parameters", {})
    plain = {key: value for key, value in given.items() if not key.startswith("SSE")}
    for call, arguments in (
        (s3.put_object, {"Key": NAME, "Body": b"data", "IfNoneMatch": "*", **given}),
        (s3.get_object, {"Key": NAME, "Range": "bytes=0-9", **given}),
        (s3.list_objects_v2, {"Prefix": "run/a b", "StartAfter": NAME, **plain}),
        (s3.delete_object, {"Key": NAME, **plain}),
    ):
        with suppress(Unsent):
            call(Bucket=name, **arguments)
    assert [essence(*request) for request in ours] == [essence(*request) for request in theirs]
    assert all(is_signed(*request) for request in ours)
