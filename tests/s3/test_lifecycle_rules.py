"""A rule should delete old versions soon, and must not delete the objects of a run."""

import asyncio
import json
import re
import threading
from types import SimpleNamespace

import pytest
from tests.s3.conftest import BUCKET
from tests.s3.fault_proxy import Fault, FaultProxy

from gradientmail.commands import main
from gradientmail.errors import MailboxRefused
from gradientmail.mailbox.s3.requests import Requests
from gradientmail.mailbox.s3.store import S3Mailbox
from gradientmail.mailbox.s3.versions import version_cautions


@pytest.mark.parametrize(
    ("filters", "expiration", "warns"),
    [
        ({}, {"NoncurrentDays": 365}, True),
        ({}, {"NoncurrentDays": 1, "NewerNoncurrentVersions": 2}, True),
        ({"And": {"Prefix": "runs/", "ObjectSizeGreaterThan": 0}}, {"NoncurrentDays": 1}, False),
        ({"And": {"Prefix": "runs/", "ObjectSizeLessThan": 9}}, {"NoncurrentDays": 1}, True),
    ],
)
def test_a_rule(filters, expiration, warns):
    rule = {"Status": "Enabled", "Filter": filters, "NoncurrentVersionExpiration": expiration}
    markers = {"Status": "Enabled", "Expiration": {"ExpiredObjectDeleteMarker": True}}
    client = SimpleNamespace(meta=SimpleNamespace(endpoint_url="https://s3.amazonaws.com"))
    requests = SimpleNamespace(
        client=lambda: client, keeps_versions=True, follow_up=lambda _: {"Rules": [rule, markers]}
    )
    assert bool(version_cautions(requests, "runs/a/")) == warns


@pytest.mark.parametrize(
    ("header", "expected"),
    [
        ('expiry-date="Wed, 30 Dec 2026 00:00:00 GMT", rule-id="tmp"', ["expiration"]),
        ("NotImplemented", []),  # AWS's directory buckets
    ],
)
def test_a_rule_that_will_delete_the_run(header, expected):
    with FaultProxy("http://127.0.0.1:9", connects=False) as proxy:
        proxy.decide = lambda _: Fault(
            "answer", 200, body="", headers=(f"x-amz-expiration: {header}", 'ETag: "1"')
        )
        box = S3Mailbox("tests", "p", endpoint_url=proxy.endpoint, region="us-east-1")
        box._here().proved = True
        assert asyncio.run(box.put_if_absent("key", b"1"))
        found = asyncio.run(box.cautions())
    assert [one.subject for one in found] == expected
    assert all("30 Dec 2026" in one.detail for one in found)


@pytest.mark.parametrize("in_parts", [False, True])
@pytest.mark.parametrize("asked_first", [False, True])
def test_a_rule_for_payloads_alone_is_reported_once(caplog, in_parts, asked_first):
    box = S3Mailbox("tests", "p", endpoint_url="http://127.0.0.1:9", region="us-east-1")
    box._here().proved, requests = True, box._here().requests
    header = {"Expiration": 'expiry-date="Wed, 30 Dec 2026 00:00:00 GMT"'}
    requests.call = lambda *_, **given: {"ETag": "1"} | (header if "blobs" in given["Key"] else {})
    found = asyncio.run(box.cautions()) if asked_first else ()
    for name in ("blobs/1", "blobs/2", "leases/1"):
        if in_parts:
            requests.complete(name, "upload", [], threading.Event(), condition=False)
        else:
            requests.put(name, b"")
    found = found if asked_first else asyncio.run(box.cautions())
    assert f"{found}{caplog.text}".count("30 Dec 2026") == 1


def test_an_earlier_date_is_reported_too(caplog):
    box = S3Mailbox("tests", "p", endpoint_url="http://127.0.0.1:9", region="us-east-1")
    box._here().proved, requests = True, box._here().requests
    requests.call = lambda *_, Key, **__: {"Expiration": f'expiry-date="{Key} 00:00:00 GMT"'}
    asyncio.run(box.cautions())
    for date in ("Mon, 27 Dec 2027", "Mon, 28 Dec 2026", "Tue, 29 Dec 2026", "soon"):
        requests.put(date, b"")
    assert re.findall(r"\d+ Dec \d+", caplog.text) == ["27 Dec 2027", "28 Dec 2026"]


def test_the_doctor_reports_a_rule_for_large_objects(moto, prefix, monkeypatch, capsys):
    call = Requests.call

    def expiring(self, doing, operation, *rest, **given):
        answer = call(self, doing, operation, *rest, **given)
        if operation == "complete_multipart_upload" or len(given.get("Body", b"")) > 2**20:
            answer["Expiration"] = 'expiry-date="Wed, 30 Dec 2026 00:00:00 GMT"'
        return answer

    monkeypatch.setattr(Requests, "call", expiring)
    monkeypatch.setattr("gradientmail.commands.stores.checks.RACES", 1)
    url = f"s3://{BUCKET}/{prefix}?endpoint={moto}&region=us-east-1"
    main(["doctor", url, "--json", "--large", "2", "--samples", "1", "--keys", "2"])
    findings = json.loads(capsys.readouterr().out)["findings"]
    assert [one["state"] for one in findings if one["check"] == "expiration"] == ["warning"]


@pytest.mark.parametrize(("year", "cause"), [(2020, "lifecycle rule"), (2999, "If-None-Match")])
def test_a_rule_with_a_past_date_is_not_taken_for_a_lacking_condition(year, cause, monkeypatch):
    monkeypatch.setattr("gradientmail.mailbox.s3.probe.APART_SECONDS", 0)
    box = S3Mailbox("tests", "p", endpoint_url="http://127.0.0.1:9", region="us-east-1")
    answer = {"Expiration": f'expiry-date="Wed, 01 Jan {year} 00:00:00 GMT"'}
    box._here().requests.call = lambda *_, **__: answer
    with pytest.raises(MailboxRefused, match=cause):
        asyncio.run(box.put_if_absent("key", b"1"))


@pytest.mark.parametrize(
    ("status", "code", "named"),
    [(403, "AccessDenied", True), (404, "NoSuchLifecycleConfiguration", False)],
)
def test_rules_that_this_key_may_not_read(status, code, named):
    with FaultProxy("http://127.0.0.1:9", connects=False) as proxy:
        proxy.decide = lambda _: Fault("answer", status, code)
        box = S3Mailbox("tests", "p", endpoint_url=proxy.endpoint, region="us-east-1")
        box._here().proved = box._here().requests.keeps_versions = True
        (found,) = asyncio.run(box.cautions())
    assert found.subject == "versions"
    assert ("s3:GetLifecycleConfiguration" in found.advice) == named
