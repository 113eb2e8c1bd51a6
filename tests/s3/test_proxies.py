"""Proxies that boto3 cannot use, and proxies that lose a store's early answer."""

import asyncio
import hashlib
import socket
import traceback

import pytest
from tests.s3.fault_proxy import Fault, FaultProxy

from gradientmail.errors import MailboxRefused, MailboxUnavailable
from gradientmail.mailbox.base import POOLED_BYTES
from gradientmail.mailbox.s3.store import S3Mailbox

FOUND = Fault("answer", 206, body="x", headers=("Content-Range: bytes 0-0/1",))
MISSING = Fault("answer", 404, "NoSuchKey")
LOST = [Fault("answer", 502, "BadGateway"), Fault("drop before")]


def put_payload(on_put, on_get):
    data = bytes(POOLED_BYTES)
    with FaultProxy("http://127.0.0.1:9", connects=False) as proxy:
        proxy.decide = lambda request: on_put if request.method == "PUT" else on_get
        box = S3Mailbox("tests", "p", endpoint_url=proxy.endpoint, region="us-east-1")
        box._here().proved = True
        key = f"blobs/{hashlib.sha256(data).hexdigest()}.safetensors"
        return asyncio.run(box.put_if_absent(key, data))


@pytest.mark.parametrize("lost", LOST)
def test_an_existing_payload_is_found_when_the_answer_is_lost(lost):
    assert put_payload(lost, FOUND) is False


@pytest.mark.parametrize("lost", LOST)
def test_a_lost_refusal_is_suspected_if_small_requests_work(lost):
    with pytest.raises(MailboxUnavailable, match=r"quota.*proxy"):
        put_payload(lost, MISSING)


@pytest.mark.parametrize(
    ("on_put", "on_get"), [(LOST[0], LOST[0]), (Fault("answer", 503, "SlowDown"), MISSING)]
)
def test_an_outage_or_a_busy_store_is_no_lost_refusal(on_put, on_get):
    with pytest.raises(MailboxUnavailable, match="putting") as caught:
        put_payload(on_put, on_get)
    assert "quota" not in str(caught.value)


@pytest.fixture
def offline(monkeypatch):
    def look_up(host, *_, **__):
        raise socket.gaierror(-2, "no lookups in this test")

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    for name in ("no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    return S3Mailbox("tests", "p", endpoint_url="https://127.0.0.1:9", region="us-east-1")


@pytest.mark.parametrize(
    ("proxy", "words"),
    [
        ("socks5://me:hunter2@127.0.0.1:9", "SOCKS"),
        ("socks5h://127.0.0.1:9", "SOCKS"),
        ("HTTP://me:hunter2@127.0.0.1:9", "http://host:port"),
        ("http://me:hunter2#x@127.0.0.1:9", "%23"),
        ("http://me:12/hunter2@127.0.0.1:9", "%2F"),
        ("http://me:hunter2%C3%A4@127.0.0.1:9", "ASCII"),
        ("http://CORP\\me:hunter2@127.0.0.1:9", "%5C"),
        ("http://me:hunter2@127.0.0.1:9\r", "line break"),
        ('"http://127.0.0.1:9"', "quotes"),
        ("http//127.0.0.1:9", "http://host:port"),
        ("=http://127.0.0.1:9", "http://host:port"),
        ("http://127.0.0.1:port", "http://host:port"),
    ],
)
def test_an_unusable_proxy_is_refused_without_its_password(offline, monkeypatch, proxy, words):
    monkeypatch.setenv("https_proxy", proxy)
    with pytest.raises(MailboxRefused, match=f"HTTPS_PROXY.*{words}.*NO_PROXY") as caught:
        asyncio.run(offline.get("key"))
    assert "hunter2" not in "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize(
    "proxy",
    ["127.0.0.1:9", "//127.0.0.1:9", "me:a%23b@127.0.0.1:9", "https://me:a@b@[::1]:9/", "proxy"],
)
def test_a_usable_proxy_is_tried(offline, monkeypatch, proxy):
    monkeypatch.setenv("https_proxy", proxy)
    with pytest.raises(MailboxUnavailable, match="connect to proxy"):
        asyncio.run(offline.get("key"))


@pytest.mark.parametrize("others", [{"https_proxy", "no_proxy"}, {"http_proxy", "all_proxy"}])
def test_a_proxy_that_is_not_for_this_store_is_ignored(offline, monkeypatch, others):
    monkeypatch.setenv("https_proxy", "")
    for name in others:
        monkeypatch.setenv(name, "127.0.0.1" if name == "no_proxy" else "socks5://127.0.0.1:9")
    with pytest.raises(MailboxUnavailable, match="connect to the endpoint"):
        asyncio.run(offline.get("key"))
