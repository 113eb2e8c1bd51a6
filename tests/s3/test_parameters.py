"""A bucket's parameters reach the store, and a refusal names its true cause."""

import asyncio
import base64
import copy
import multiprocessing
import pickle

import pytest
from tests.s3.fault_proxy import Fault, FaultProxy

import gradientmail as gm
from gradientmail.errors import MailboxRefused
from gradientmail.mailbox.s3 import probe
from gradientmail.mailbox.s3.store import S3Mailbox
from gradientmail.mailbox.urls import open_mailbox

KEY = bytes(range(200, 232))


@pytest.fixture(scope="module")
def store():
    with FaultProxy("http://127.0.0.1:9", connects=False) as proxy:
        yield proxy


def headers_of(request):
    return dict(line.split(": ", 1) for line in request.headers)


def refusal(store, **options):
    box = S3Mailbox("tests", "p", endpoint_url=store.endpoint, region="us-east-1", **options)
    with pytest.raises(MailboxRefused) as caught:
        asyncio.run(box.put_if_absent("a", b"1"))
    return f"{box!r} {caught.value}"


@pytest.mark.parametrize(
    ("given", "key"),
    [
        (KEY, KEY),
        (base64.b64encode(KEY).decode() + "\n", KEY),
        ("a" * 32, b"a" * 32),
        ("too short", b"too short"),
    ],
    ids=["bytes", "base64", "text", "short"],
)
def test_a_customer_key_is_sent_and_never_shown(store, given, key):
    sent = {}
    store.decide = lambda one: (
        sent.update(headers_of(one)) or Fault("answer", 400, "InvalidArgument")
    )
    shown = refusal(store, parameters={"SSECustomerKey": given})
    encoded = base64.b64encode(key).decode()
    assert sent["x-amz-server-side-encryption-customer-key"] == encoded
    assert sent["x-amz-server-side-encryption-customer-algorithm"] == "AES256"
    assert not any(form in shown for form in (encoded, repr(key)[2:-1]))
    assert ("must be 32 bytes" in shown) == (len(key) != 32)


def test_a_customer_key_in_a_url_is_sent_to_the_parameters():
    with pytest.raises(ValueError, match=r"pass it in S3Mailbox's parameters") as caught:
        open_mailbox("s3://tests/p?SSECustomerKey=secret-text")
    assert "secret-text" not in str(caught.value)


def test_an_acl_is_sent_and_the_advice_names_the_url(store):
    sent = {}
    store.decide = lambda one: sent.update(headers_of(one)) or Fault("answer", 403, "AccessDenied")
    assert "?RequestPayer=requester" in refusal(store, parameters={"ACL": "private"})
    assert sent["x-amz-acl"] == "private"


@pytest.mark.parametrize(
    ("code", "advice"), [("AccessDenied", "kms:Decrypt"), ("InvalidObjectState", "StorageClass")]
)
def test_a_refused_read_is_not_blamed_on_the_condition(store, monkeypatch, code, advice):
    written = set()

    def decide(request):
        if request.method == "GET":
            return Fault("answer", 403, code)
        if request.method == "PUT" and request.path in written:
            return Fault("answer", 412, "PreconditionFailed")
        written.add(request.path)
        return Fault("answer", 200)

    monkeypatch.setattr(probe, "APART_SECONDS", 0)
    store.decide = decide
    shown = refusal(store)
    assert "allow_overwrites" not in shown
    assert advice in shown


def test_a_mailbox_can_be_sent_to_another_process_but_its_key_to_no_file(moto, prefix):
    options = {"endpoint_url": moto, "region": "us-east-1"}
    box = gm.S3Mailbox("tests", prefix, **options)
    asyncio.run(box.put_if_absent("a", b"1"))
    assert asyncio.run(pickle.loads(pickle.dumps(box)).get("a")) == b"1"
    secret = gm.S3Mailbox("tests", prefix, parameters={"SSECustomerKey": bytes(32)}, **options)
    with pytest.raises(TypeError, match="only for a child process"):
        pickle.dumps(secret)
    assert copy.copy(secret).prefix == secret.prefix
    child = multiprocessing.get_context("spawn").Process(target=repr, args=(secret,))
    child.start()
    child.join()
    assert child.exitcode == 0


@pytest.mark.parametrize("value", ["key\n", "ab\r\ncd"])
def test_a_parameter_with_a_line_break_is_refused_at_once(value):
    with pytest.raises(ValueError, match="SSEKMSKeyId in parameters contains a line break"):
        gm.S3Mailbox("bucket", "run", parameters={"SSEKMSKeyId": value})
