"""A deletion that is throttled halfway goes on with the keys that are left."""

import asyncio
import itertools
import re

import pytest
from tests.s3.fault_proxy import Fault, FaultProxy

from gradientmail.errors import MailboxUnavailable
from gradientmail.mailbox.s3 import store
from gradientmail.mailbox.s3.store import S3Mailbox

KEYS = [f"k{number:02d}" for number in range(40)]
BUSY = Fault("answer", 503, "SlowDown")


@pytest.fixture
def proxy(monkeypatch):
    monkeypatch.setattr(store, "COMPLETION_PAUSES_SECONDS", (0.001,) * 40)
    with FaultProxy("http://127.0.0.1:9", connects=False) as running:
        yield running


def delete(proxy, keys):
    box = S3Mailbox("tests", "p", endpoint_url=proxy.endpoint, region="us-east-1")
    asyncio.run(box.delete(keys))


@pytest.mark.parametrize("has_batches", [False, True])
def test_each_key_is_deleted_once(proxy, has_batches, monkeypatch):
    monkeypatch.setattr(store, "BATCH", 2)
    is_served, deleted = itertools.cycle([True] * 10 + [False] * 35), []

    def decide(request):
        if request.method == "POST" and not has_batches:
            return Fault("answer", 501, "NotImplemented")
        if not next(is_served):
            return BUSY
        deleted.extend(re.findall(r"p/(k\d\d)", request.path + request.body.decode()))
        return Fault("answer", 200, body="<DeleteResult/>")

    proxy.decide = decide
    delete(proxy, KEYS)
    assert sorted(deleted) == KEYS


@pytest.mark.parametrize(("served", "failed"), [(0, 1), (1, 41)])
def test_it_gives_up_when_nothing_more_is_deleted(proxy, served, failed, monkeypatch):
    monkeypatch.setattr(store, "BATCH", 2)
    answers = iter([Fault("answer", 200, body="<DeleteResult/>")] * served)
    proxy.decide = lambda _: next(answers, BUSY)
    with pytest.raises(MailboxUnavailable, match="SlowDown"):
        delete(proxy, KEYS)
    assert len(proxy.requests) == served + failed


@pytest.mark.parametrize("is_replaced", [True, False])
def test_a_batch_that_reports_a_disabled_key_looks_for_a_new_one(proxy, is_replaced, monkeypatch):
    refusal = "<Error><Key>p/k00</Key><Code>InvalidAccessKeyId</Code></Error>"

    def decide(request):
        is_new = "Credential=newkey/" in request.header("authorization")
        if is_replaced:
            monkeypatch.setenv("AWS_ACCESS_KEY_ID", "newkey")
        body = f"<DeleteResult>{'' if is_new else refusal}</DeleteResult>"
        return Fault("answer", 200, body=body)

    monkeypatch.setattr(store, "COMPLETION_PAUSES_SECONDS", ())
    proxy.decide = decide
    if is_replaced:
        delete(proxy, KEYS[:2])
        assert len(proxy.requests) == 2
    else:
        with pytest.raises(MailboxUnavailable, match="does not know this access key"):
            delete(proxy, KEYS[:2])
