"""A store that takes one write a key and second, as Cloudflare R2 does."""

import asyncio

import pytest
from tests.s3.fault_proxy import Fault, FaultProxy

from gradientmail.errors import MailboxUnavailable
from gradientmail.mailbox.s3 import requests
from gradientmail.mailbox.s3.store import S3Mailbox


def test_a_throttled_put_of_an_existing_object_has_lost_the_race(monkeypatch):
    def decide(request):
        if request.method == "PUT":
            return Fault("answer", 429, "TooManyRequests")
        if request.path.endswith("free"):
            return Fault("answer", 404, "NoSuchKey")
        return Fault("answer", 206, body="x", headers=("Content-Range: bytes 0-0/1",))

    monkeypatch.setattr(requests, "PAUSES_SECONDS", (0.001,))
    with FaultProxy("http://127.0.0.1:9", connects=False) as proxy:
        proxy.decide = decide
        box = S3Mailbox("tests", "p", endpoint_url=proxy.endpoint, region="us-east-1")
        box._here().proved = True
        assert asyncio.run(box.put_if_absent("taken", b"1")) is False
        with pytest.raises(MailboxUnavailable, match="429"):
            asyncio.run(box.put_if_absent("free", b"1"))
