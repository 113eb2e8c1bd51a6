"""A listing of many pages on a store that limits the rate of requests."""

import asyncio

from tests.s3.fault_proxy import Fault, FaultProxy

from gradientmail.mailbox.s3 import requests
from gradientmail.mailbox.s3.store import S3Mailbox

MORE = "<IsTruncated>true</IsTruncated><NextContinuationToken>t</NextContinuationToken>"


def page(key, more=""):
    return Fault("answer", 200, body=f"<R>{more}<Contents><Key>p/{key}</Key></Contents></R>")


def test_a_throttled_page_does_not_restart_the_listing(monkeypatch):
    monkeypatch.setattr(requests, "COMPLETION_PAUSES_SECONDS", (0.001, 0.001))
    answers = iter([page("a", MORE), Fault("answer", 503, "SlowDown"), page("b")])
    with FaultProxy("http://127.0.0.1:9", lambda _: next(answers), connects=False) as proxy:
        box = S3Mailbox("tests", "p", endpoint_url=proxy.endpoint, region="us-east-1")
        assert asyncio.run(box.list("")) == ["a", "b"]
