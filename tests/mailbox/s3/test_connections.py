"""The ways in which HTTP frames an answer, and connections that end between requests."""

import socket
import threading

import pytest
from botocore.handlers import BUILTIN_HANDLERS
from tests.mailbox.s3.boxes import always, get, keys, mailbox, payload, put
from tests.mailbox.s3.fault_proxy import Fault

from gradientmail import MailboxUnavailable
from gradientmail.mailbox.s3 import client

LISTING = "<R><IsTruncated>false</IsTruncated><Contents><Key>run/a</Key></Contents></R>"
CHUNKED = ("Transfer-Encoding: chunked", 'ETag: "1"', "Content-Range: bytes 0-75/76")
CHUNKS = f"1A;note\r\n{LISTING[:26]}\r\n32\r\n{LISTING[26:]}\r\n0\r\nTrailer: 1\r\n\r\n"


@pytest.fixture
def answering():
    """Starts a server that reads one request up to ``end``, sends ``answer``, and hangs up."""
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def serve(answer, end):
            with listener.accept()[0] as connection:
                request = b""
                while not request.endswith(end):
                    request += connection.recv(2**20)
                connection.sendall(answer.encode())

        def start(answer, end=b"\r\n\r\n"):
            threading.Thread(target=serve, args=(answer, end), daemon=True).start()
            return mailbox(f"http://127.0.0.1:{listener.getsockname()[1]}", "run")

        yield start


def test_answers_in_chunks_are_read_and_keep_their_connection(proxy):
    proxy.decide = always(Fault("answer", 200, headers=CHUNKED, body=CHUNKS))
    box = mailbox(proxy.endpoint, "run")
    assert (keys(box), get(box, "a"), keys(box)) == (["a"], LISTING.encode(), ["a"])
    assert proxy.connections == 1


def test_an_answer_may_end_with_its_connection(answering):
    assert keys(answering(f"HTTP/1.0 200 OK\r\n\r\n{LISTING}")) == ["a"]


@pytest.mark.parametrize(
    "answer",
    [
        "SSH-2.0-OpenSSH\r\n\r\n",
        f"HTTP/1.0 200 OK\r\n\r\n{LISTING[:-4]}",
        f"HTTP/1.1 200 OK\r\nContent-Length: 77\r\n\r\n{LISTING}",
        f"HTTP/1.1 200 OK\r\n{CHUNKED[0]}\r\n\r\n4c\r\n{LISTING}\r\n",
        f"HTTP/1.1 200 OK\r\n{CHUNKED[0]}\r\n\r\n{LISTING}\r\n",
    ],
    ids=["other protocol", "cut", "short", "no last chunk", "no size"],
)
def test_a_broken_answer_is_an_outage(answering, answer):
    with pytest.raises(MailboxUnavailable):
        keys(answering(answer))


def test_a_large_body_is_sent_to_a_server_that_never_asks_for_it(answering):
    box = answering("HTTP/1.1 200 OK\r\nETag: 1\r\nContent-Length: 0\r\n\r\n", end=b"end")
    box._connected().creates_once = True
    assert put(box, "a", bytes(client.CONTINUE_BYTES) + b"end")


def test_a_connection_that_the_server_has_ended_is_not_used(proxy):
    proxy.decide = always(Fault("answer", 200, body=LISTING))
    box = mailbox(proxy.endpoint, "run")
    assert keys(box) == ["a"]
    proxy.stop()
    proxy.start()
    assert keys(box) == ["a"]


def test_an_upload_in_parts_may_be_completed_with_an_empty_etag(box, proxy, part_bytes):
    """Ceph 17 answers like this."""
    body = "<CompleteMultipartUploadResult><ETag></ETag></CompleteMultipartUploadResult>"
    proxy.decide = always(Fault("answer", 200, body=body), "POST", "uploadId")
    assert put(box, *payload(2 * part_bytes))


def test_requests_pass_the_hook_that_mock_aws_uses(proxy):
    def intercept(**_):
        raise LookupError("mocked")

    BUILTIN_HANDLERS.append(("before-send", intercept))
    try:
        with pytest.raises(LookupError, match="mocked"):
            keys(mailbox(proxy.endpoint, "run"))
    finally:
        BUILTIN_HANDLERS.remove(("before-send", intercept))
    assert not proxy.requests
