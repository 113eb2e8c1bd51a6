"""A web server's "200 OK" is no answer of the store: it neither stores nor holds an object."""

import asyncio

import numpy as np
import pytest
from tests.s3.conftest import BUCKET
from tests.s3.fault_proxy import Fault, FaultProxy

import gradientmail as gm
from gradientmail.commands import main
from gradientmail.errors import MailboxRefused, MailboxUnavailable
from gradientmail.mailbox.s3 import requests, store
from gradientmail.mailbox.s3.answers import AnswerCheck, WebPage
from gradientmail.mailbox.s3.errors import translate
from gradientmail.mailbox.s3.store import S3Mailbox
from gradientmail.patterns.barrier import Barrier
from gradientmail.verification.reading import reading_exchange

HTML = ("Content-Type: text/html; charset=utf-8",)
PAGES = {
    "well-formed": Fault("answer", 200, body="<html><body>maintenance</body></html>", headers=HTML),
    "static": Fault("answer", 200, body="\n<!DOCTYPE html><p>soon", headers=(*HTML, 'ETag: "1"')),
    "fragment": Fault("answer", 200, body="<h1>Down for maintenance</h1>", headers=HTML),
    "xhtml": Fault("answer", 200, body='<?xml version="1.0"?><html><p/></html>', headers=HTML),
    "cloudfront": Fault("answer", 200, body="<p>soon", headers=(*HTML, "X-Amz-Cf-Id: 1")),
}


@pytest.fixture
def proxy(moto):
    with FaultProxy(moto) as running:
        yield running


@pytest.fixture
def box(proxy, prefix):
    return S3Mailbox(BUCKET, prefix, endpoint_url=proxy.endpoint, region="us-east-1")


@pytest.mark.parametrize("page", PAGES.values(), ids=PAGES)
def test_a_page_is_refused_at_first_and_retried_in_a_run(proxy, box, page):
    calls = (box.get, "a"), (box.list, ""), (box.delete, ["a"]), (box.put_if_absent, "a", b"")
    for error in (MailboxRefused, MailboxUnavailable):
        proxy.decide = lambda _: page
        for call, *arguments in calls:
            with pytest.raises(error, match="a web server answered"):
                asyncio.run(call(*arguments))
        proxy.decide = lambda _: None
        asyncio.run(box.put_if_absent("b", b""))
    assert asyncio.run(box.list("")) == ["b"]


@pytest.mark.parametrize(
    ("kind", "body"),
    [("html", "<!DOCTYPE html><title>Blocked</title>"), ("plain", "RBAC: access denied")],
)
@pytest.mark.parametrize("status", [401, 403, 407])
def test_a_denial_by_a_proxy_is_not_blamed_on_the_credentials(proxy, box, status, kind, body):
    page = Fault("answer", status, body=body, headers=(f"Content-Type: text/{kind}",))
    calls = (box.get, "a"), (box.list, ""), (box.delete, ["a"]), (box.put_if_absent, "a", b"")
    for error in (MailboxRefused, MailboxUnavailable):
        proxy.decide = lambda _: page
        for call, *arguments in calls:
            with pytest.raises(error, match=f"with status {status}.*; a proxy") as caught:
                asyncio.run(call(*arguments))
            assert "credentials" not in str(caught.value)
            assert (body in str(caught.value)) == (kind == "plain")
        proxy.decide = lambda _: None
        asyncio.run(box.put_if_absent("b", b""))


@pytest.mark.parametrize(
    "denial",
    [
        Fault("answer", 403, "AccessDenied", headers=HTML),
        Fault("answer", 403, body="<html>No</html>", headers=(*HTML, "x-amz-request-id: 1")),
    ],
    ids=["code", "request id"],
)
def test_a_denial_with_a_sign_of_s3_is_the_stores(proxy, box, denial):
    proxy.decide = lambda _: denial
    with pytest.raises(MailboxRefused, match="these credentials may not"):
        asyncio.run(box.get("a"))


def test_a_put_that_is_answered_with_text_is_not_stored(proxy, box):
    assert asyncio.run(box.put_if_absent("a", b""))
    proxy.decide = lambda _: Fault("answer", 200, body="OK")
    with pytest.raises(MailboxUnavailable, match="a web server answered"):
        asyncio.run(box.put_if_absent("b", b""))


@pytest.mark.parametrize("body", ["", '{"up": false}'])
def test_an_unmarked_answer_is_no_object_no_listing_and_no_write(proxy, box, body):
    assert asyncio.run(box.put_if_absent("a", b"held"))
    assert asyncio.run(box.get("a")) == b"held"
    proxy.decide = lambda _: Fault("answer", 200, body=body)
    for call, *arguments in (box.get, "a"), (box.list, ""), (box.put_if_absent, "b", b"new"):
        with pytest.raises(MailboxUnavailable, match="a web server answered"):
            asyncio.run(call(*arguments))


@pytest.mark.parametrize("request_with", ["?uploads", "partNumber=", "?uploadId="])
def test_an_upload_in_parts_is_not_stored_by_an_empty_answer(proxy, box, request_with, monkeypatch):
    monkeypatch.setattr(store, "MAX_WHOLE_BYTES", 2**17)
    for name in ("PAUSES_SECONDS", "COMPLETION_PAUSES_SECONDS"):
        monkeypatch.setattr(requests, name, (0.001,))
    assert asyncio.run(box.put_if_absent("a", b""))

    def decide(request):
        is_meant = request.method in ("PUT", "POST") and request_with in request.path
        return Fault("answer", 200) if is_meant else None

    proxy.decide = decide
    with pytest.raises(MailboxUnavailable, match="a web server answered"):
        asyncio.run(box.put_if_absent("b", bytes(2**21)))


@pytest.mark.parametrize("body", ["", "OK"])
def test_a_first_answer_of_a_proxy_is_no_damaged_manifest(proxy, box, body):
    proxy.decide = lambda _: Fault("answer", 200, body=body)
    with pytest.raises(MailboxUnavailable, match="a web server answered"):
        asyncio.run(reading_exchange(box).manifest())


def test_an_object_may_hold_a_page(box):
    assert asyncio.run(box.put_if_absent("a", b"<html></html>"))
    assert asyncio.run(box.get("a")) == b"<html></html>"


def test_one_refusal_of_the_probe_is_not_blamed_on_the_condition(proxy, box):
    faults = [Fault("answer", 403, "AccessDenied")]
    proxy.decide = lambda request: faults.pop() if faults and request.method == "PUT" else None
    assert asyncio.run(box.put_if_absent("a", b""))


def test_a_barrier_at_the_address_of_a_session_outlasts_a_proxys_page(proxy, prefix):
    url = f"s3://{BUCKET}/{prefix}?endpoint={proxy.endpoint}&region=us-east-1"
    faults, barrier = [PAGES["fragment"]] * 2, Barrier(mailbox=url, learner_id="a")
    with gm.Session({"w": np.zeros(2, np.float32)}, url):

        def decide(request):
            is_new = "barriers" in request.path or "create-once" in request.path
            return faults.pop() if faults and is_new else None

        proxy.decide = decide
        assert barrier.wait("x", parties=1) == {"a"}
    assert not faults


@pytest.mark.parametrize(
    "body",
    [
        "Client sent an HTTP request to an HTTPS server.\n",
        "<html>\n<head><title>400 The plain HTTP request was sent to HTTPS port</title></head><hr>",
        "<html><title>400 The plain HTTP request was sent to HTTPS port</title></html>",
        (
            "<html><title>400 Bad Request</title><p>Your browser sent a request.<br />\n"
            "Reason: You're speaking plain HTTP to an SSL-enabled server port.<br />\n</p></html>"
        ),
    ],
    ids=["go", "nginx", "well-formed", "apache"],
)
def test_a_server_that_expects_tls_is_understood(proxy, box, body):
    proxy.decide = lambda _: Fault("answer", 400, body=body, headers=HTML * ("<" in body))
    with pytest.raises(MailboxRefused, match="from http:// to https://"):
        asyncio.run(box.get("a"))


@pytest.mark.parametrize(
    "body",
    [
        '{\n  "message": "billing is off"\n}',
        "<Error><Code>Denied</Code><Message>No.</Message><Details>billing is off</Details></Error>",
    ],
    ids=["json", "google"],
)
def test_the_reason_of_a_refusal_is_quoted(proxy, box, body):
    proxy.decide = lambda _: Fault("answer", 403, body=body)
    with pytest.raises(MailboxRefused, match="billing is off"):
        asyncio.run(box.get("a"))


def test_stop_works_on_a_store_without_conditions(proxy, prefix):
    unsupported = Fault("answer", 501, "NotImplemented")
    proxy.decide = lambda request: unsupported if request.header("if-none-match") else None
    box = S3Mailbox(
        BUCKET, prefix, endpoint_url=proxy.endpoint, region="us-east-1", allow_overwrites=True
    )
    gm.Session({"w": np.zeros(2, np.float32)}, box).close()
    assert main(["stop", f"s3://{BUCKET}/{prefix}?endpoint={proxy.endpoint}&region=us-east-1"]) == 0


def test_a_proxy_that_wants_a_client_certificate_is_understood(proxy, box):
    body = "<html><title>400 No required SSL certificate was sent</title><hr>"
    proxy.decide = lambda _: Fault("answer", 400, body=body, headers=HTML)
    with pytest.raises(MailboxRefused, match=r"answered 400 \(400 No.*wants a client certificate"):
        asyncio.run(box.get("a"))


def test_a_404_about_something_else_does_not_hide_an_object(proxy, box):
    asyncio.run(box.put_if_absent("a", b"1"))
    lost = Fault("answer", 404, "kms:KeyNotFound")
    proxy.decide = lambda request: lost if request.path.endswith(("/a", "/b")) else None
    with pytest.raises(MailboxRefused, match=r"404 kms:KeyNotFound.*encryption key cannot be used"):
        asyncio.run(box.get("a"))
    assert asyncio.run(box.get("b")) is None


def test_an_answer_to_a_part_without_an_etag_is_named_as_such():
    answer = {"status_code": 200, "headers": {"x-amz-request-id": "1"}, "body": b""}
    with pytest.raises(WebPage) as caught:
        AnswerCheck()("needs-retry.s3.UploadPart", answer)
    error = translate(caught.value, "put", answered=True)
    assert isinstance(error, MailboxUnavailable)
    assert str(error).startswith("put: the answer to a part has no ETag; ")
    assert "web" not in str(error)
    AnswerCheck()("needs-retry.s3.UploadPart", answer | {"headers": {"etag": '"1"'}})
