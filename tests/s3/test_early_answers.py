"""A store may turn an upload away at its headers, or fail to read its own copy of an object."""

import asyncio
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from queue import Queue
from unittest.mock import patch

import pytest
from botocore.awsrequest import AWSHTTPConnectionPool

import gradientmail as gm
from gradientmail.mailbox.base import Unreadable
from gradientmail.mailbox.s3 import client, connections


class Store(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def answer(self, status, body=b"", missing=0):
        self.send_response(status, "")  # a gateway to HTTP/2 gives no reason
        self.send_header("Content-Length", str(len(body) + missing))
        self.send_header("Location", "http://127.0.0.1/sign-in")
        self.send_header("x-amz-request-id", "1")
        self.end_headers()
        self.wfile.write(body)

    def handle_expect_100(self):
        if self.server.status == 200:
            return super().handle_expect_100()
        # Like nginx, keep the connection and discard as many bytes as were announced.
        self.answer(self.server.status)
        self.take_body()
        return False

    def take_body(self):
        body = b""
        with suppress(OSError):
            body = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.received.put(len(body))

    def do_PUT(self):
        self.take_body()
        self.answer(200)

    def do_GET(self):
        self.close_connection = True
        self.answer(self.server.status, missing=self.server.status == 200)

    def log_message(self, *_):
        pass


@pytest.fixture
def server():
    with ThreadingHTTPServer(("127.0.0.1", 0), Store) as running:
        running.received, running.status = Queue(), 200
        endpoint = f"http://127.0.0.1:{running.server_port}"
        running.box = gm.S3Mailbox("tests", "p", endpoint_url=endpoint, region="us-east-1")
        running.box._here().proved = True
        threading.Thread(target=running.serve_forever, args=(0.01,), daemon=True).start()
        yield running
        running.shutdown()


@pytest.fixture
def waits(monkeypatch):
    """Counts the waits for "100 Continue", and lets them outlast a busy machine."""
    monkeypatch.setattr(connections, "CONTINUE_SECONDS", 60)
    kind = connections.EarlyAnswers
    with patch.object(kind, "_refusal", autospec=True, side_effect=kind._refusal) as wait:
        yield wait


@pytest.mark.parametrize(
    ("status", "words"), [(503, "503"), (413, "413.*client_max_body_size"), (303, "sign-in")]
)
def test_a_refused_payload_is_not_sent_and_spoils_no_later_request(server, waits, status, words):
    server.status = status
    with pytest.raises(gm.errors.GradientMailError, match=words):
        asyncio.run(server.box.put_if_absent("key", bytes(2**21)))
    assert server.received.get(timeout=60) == 0
    server.status = 200
    assert asyncio.run(server.box.put_if_absent("key", bytes(2**21)))
    assert server.received.get(timeout=60) == 2**21


@pytest.mark.parametrize(("size", "count"), [(0, 0), (2**20 - 1, 0), (2**20, 1)])
def test_only_a_large_body_waits_for_consent(server, waits, size, count):
    assert asyncio.run(server.box.put_if_absent("key", bytes(size)))
    assert (waits.call_count, server.received.get(timeout=60)) == (count, size)


@pytest.mark.parametrize(("status", "hints"), [(200, True), (500, True), (503, False)])
def test_a_read_that_breaks_off_points_to_damage(server, status, hints):
    server.status = status
    with pytest.raises(gm.MailboxUnavailable) as caught:
        asyncio.run(server.box.get("key"))
    assert ("docs/damaged-mailbox.md" in str(caught.value)) == hints
    assert isinstance(caught.value, Unreadable) == hints


def test_a_connection_waits_only_once_in_vain(server, waits, monkeypatch):
    monkeypatch.setattr(connections, "CONTINUE_SECONDS", 0.01)
    monkeypatch.setattr(Store, "handle_expect_100", lambda _: True)
    for _ in range(3):
        assert server.box._here().requests.put("key", bytes(2**20))
    assert waits.call_count == 1


@pytest.mark.parametrize("start", [b"", b"HTTP/1.1 100 Continue\r\n", b"SSH-2.0\r\n"])
def test_an_answer_that_breaks_off_is_an_outage(server, waits, monkeypatch, start):
    def cut(store):
        store.wfile.write(start)
        store.close_connection = True

    monkeypatch.setattr(Store, "handle_expect_100", cut)
    with pytest.raises(gm.MailboxUnavailable):
        asyncio.run(server.box.put_if_absent("key", bytes(2**20)))


def test_the_connections_of_another_urllib3_are_left_alone(monkeypatch):
    monkeypatch.setattr(AWSHTTPConnectionPool, "ConnectionCls", type("Future", (), {}))
    assert client._pools.__wrapped__()["http"] is AWSHTTPConnectionPool


@pytest.mark.parametrize("status", [102, 103])
def test_an_interim_answer_is_no_success(server, monkeypatch, status):
    def put(store):
        store.take_body()
        store.answer(status)
        store.answer(413)

    monkeypatch.setattr(Store, "do_PUT", put)
    with pytest.raises(gm.MailboxRefused, match="413"):
        server.box._here().requests.put("key", b"x")


@pytest.mark.parametrize("refusals", [1, 2])
def test_a_refusal_that_ends_an_upload_is_kept(server, monkeypatch, refusals):
    def post(store):
        store.take_body()
        status, code = answers.pop() if answers else (404, "NoSuchUpload")
        store.answer(status, f"<Error><Code>{code}</Code><Message>quota</Message></Error>".encode())

    answers, server.status = [(403, "AccessDenied")] * refusals, 404
    monkeypatch.setattr(Store, "do_POST", post, raising=False)
    requests = server.box._here().requests
    monkeypatch.setattr(requests, "exists", lambda _: False)
    with pytest.raises(gm.MailboxRefused, match=r"AccessDenied.*quota"):
        requests.complete("key", "upload", [], threading.Event(), condition=False)


def test_an_upload_that_waits_in_a_proxy_gets_more_time(server, monkeypatch):
    def put(store):
        store.take_body()
        time.sleep(0.3)
        with suppress(OSError):
            store.answer(200)

    def succeeds():
        with suppress(gm.MailboxUnavailable):
            return server.box._here().requests.put("key", bytes(2**20))

    monkeypatch.setattr(client, "READ_SECONDS", 0.05)
    monkeypatch.setattr(Store, "do_PUT", put)
    assert any(succeeds() for _ in range(6))


def test_the_timeout_follows_the_link():
    timeout = connections.AnswerTimeout()
    for _ in range(8):  # parts that were sent together
        timeout.expired(30)
    assert timeout.seconds == 120
    timeout.answered(100)
    assert timeout.seconds == 300
    timeout.expired(900)
    assert timeout.seconds == 1800
    for _ in range(100):
        timeout.answered(1)
    assert timeout.seconds < 30


def test_a_proxy_that_rejects_expect_is_named(server):
    server.status = 417
    with pytest.raises(gm.MailboxRefused, match="Expect: 100-continue"):
        asyncio.run(server.box.put_if_absent("key", bytes(2**20)))


def test_a_broken_file_of_credentials_is_named(server, monkeypatch, tmp_path):
    (tmp_path / "keys").write_text("aws_access_key_id = a\n")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "keys"))
    with pytest.raises(gm.MailboxRefused, match=r"keys.*\[default\]"):
        asyncio.run(server.box.get("key"))


def test_too_few_sound_drives_of_minio_point_to_damage(server, monkeypatch):
    body = b"<Error><Code>SlowDownRead</Code><Message>unreadable</Message></Error>"
    monkeypatch.setattr(Store, "do_GET", lambda self: self.answer(503, body))
    with pytest.raises(Unreadable):
        asyncio.run(server.box.get("key"))
