"""A store that throttles every second request, as one does that spaces requests evenly."""

import asyncio
from itertools import count, cycle

import pytest
from tests.s3.fault_proxy import Fault, FaultProxy

from gradientmail.mailbox.s3 import parts, probe, requests, store
from gradientmail.mailbox.s3.store import S3Mailbox
from gradientmail.mailbox.s3.versions import version_cautions

RULES = (
    "<R><Rule><Status>Enabled</Status><NoncurrentVersionExpiration><NoncurrentDays>1"
    "</NoncurrentDays></NoncurrentVersionExpiration><Expiration>"
    "<ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration></Rule></R>"
)


class Bucket:
    """Answers one request, then throttles the next. A put with a condition is never throttled."""

    def __init__(self):
        self.names = set()
        self.throttled = cycle([False, True])
        self.missing = Fault("answer", 404, "NoSuchKey")
        self.knows_conditions = True

    def decide(self, request):
        name, _, query = request.path.partition("?")
        if request.header("if-none-match"):
            self.throttled = cycle([True, False])
            if not self.knows_conditions:
                return Fault("answer", 501, "NotImplemented")
            if name in self.names:
                return Fault("answer", 412, "PreconditionFailed")
        elif next(self.throttled):
            return Fault("answer", 503, "SlowDown")
        if request.method == "PUT":
            self.names.add(name)
        if request.method == "DELETE":
            self.names.discard(name)
        if request.method == "GET" and not query and name not in self.names:
            return self.missing
        if query == "lifecycle":
            return Fault("answer", 200, body=RULES)
        body = "<R><UploadId>u</UploadId><ETag>x</ETag></R>"
        return Fault("answer", 200, body=body, headers=('ETag: "x"',))


@pytest.fixture
def bucket():
    return Bucket()


@pytest.fixture
def box(bucket, monkeypatch):
    monkeypatch.setattr(store, "WHOLE_BYTES", parts.MIB)
    for name in ("PAUSES_SECONDS", "COMPLETION_PAUSES_SECONDS"):
        monkeypatch.setattr(requests, name, (0.001, 0.001))
    with FaultProxy("http://127.0.0.1:9", bucket.decide, connects=False) as proxy:
        yield S3Mailbox("tests", "p", endpoint_url=proxy.endpoint, region="us-east-1")


def test_the_probe_passes_and_leaves_nothing(box, bucket):
    assert probe.broken_condition(box._here().requests, "p/") is None
    assert bucket.names == set()


def test_the_probe_still_finds_that_conditions_are_unknown(box, bucket):
    bucket.knows_conditions = False
    assert "does not take If-None-Match" in probe.broken_condition(box._here().requests, "p/")
    assert bucket.names == set()


def test_an_upload_in_parts_begins(box):
    box._here().proved = True
    assert asyncio.run(box.put_if_absent(f"{'0' * 64}.safetensors", bytes(2 * parts.MIB)))


def test_a_bare_404_is_confirmed(box, bucket):
    bucket.missing = Fault("answer", 404, body="not found")
    assert asyncio.run(box.get("a")) is None


def test_the_lifecycle_rule_is_still_found(box):
    box._here().requests.keeps_versions = True
    assert version_cautions(box._here().requests, "p/") == ()


@pytest.mark.parametrize("fault", [Fault("answer", status, "") for status in (502, 503, 504)])
@pytest.mark.parametrize("every", [2, 3, 4])
@pytest.mark.parametrize("first", [0, 1])
@pytest.mark.parametrize("acts", [False, True])
def test_the_probe_repeats_only_the_request_that_failed(bucket, request, fault, every, first, acts):
    served, numbers = bucket.decide, count(first)

    def decide(message):
        bucket.throttled = cycle([False])
        if next(numbers) % every:
            return served(message)
        if acts:
            served(message)
        return fault

    bucket.decide = decide
    assert probe.broken_condition(request.getfixturevalue("box")._here().requests, "p/") is None
    assert bucket.names == set()
