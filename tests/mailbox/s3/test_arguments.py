"""What the arguments of ``S3Mailbox`` do to its requests, and how it reaches another process."""

import base64
import copy
import hashlib
import os
import pickle
from pathlib import Path

import pytest
from tests.mailbox.s3.boxes import delete, get, keys, mailbox, payload, put

import gradientmail as gm

KEY = b"0123456789abcdef" * 2


def seen_by(proxy):
    requests = []
    proxy.decide = requests.append
    return requests


@pytest.mark.parametrize(
    "arguments",
    [
        {"bucket": ""},
        {"bucket": "b/prefix"},
        {"prefix": "a/../b"},
        {"endpoint_url": "host:9000"},
        {"endpoint_url": "https://key:hunter2@host"},
        {"endpoint_url": "https://host?token=hunter2"},
        {"region": ""},
        {"max_concurrency": 0},
        {"request_checksums": "off"},
        {"addressing": "host"},
        {"allow_overwrites": "no"},
        {"parameters": {"Tagging": "a=b"}},
        {"parameters": {"ACL": "private\n"}},
        {"parameters": {"SSECustomerKey": "hunter2"}},
    ],
    ids=str,
)
def test_an_unusable_argument_is_refused_at_once(arguments):
    with pytest.raises(ValueError, match=r"bucket|prefix|endpoint|must be|unknown") as caught:
        gm.S3Mailbox(**{"bucket": "b", "prefix": "p"} | arguments)
    assert "hunter2" not in str(caught.value)


def test_too_old_a_boto3_is_refused(monkeypatch):
    monkeypatch.delattr("botocore.response.StreamingBody.readinto")
    with pytest.raises(gm.MissingExtra, match="pip install -U boto3"):
        gm.S3Mailbox("b", "p")


def test_parameters_go_with_each_request_that_takes_them(proxy, prefix):
    seen = seen_by(proxy)
    parameters = {"RequestPayer": "requester", "ServerSideEncryption": "AES256"}
    box = mailbox(proxy.endpoint, prefix, parameters=parameters)
    assert (put(box, "a", b"1"), get(box, "a"), keys(box)) == (True, b"1", ["a"])
    delete(box, "a", "b")
    for request in seen:
        assert request.header("x-amz-request-payer") == "requester"
        assert request.header("x-amz-server-side-encryption") == "AES256" * (
            request.method == "PUT"
        )


@pytest.mark.parametrize("key", [KEY, base64.b64encode(KEY).decode() + "\n"])
def test_a_customer_key_is_sent_but_reaches_no_file(proxy, prefix, key):
    seen = seen_by(proxy)
    box = mailbox(proxy.endpoint, prefix, parameters={"SSECustomerKey": key})
    assert get(copy.copy(box), "a") is None
    assert base64.b64decode(seen[0].header("x-amz-server-side-encryption-customer-key")) == KEY
    with pytest.raises(TypeError, match="SSECustomerKey"):
        pickle.dumps(box)


@pytest.mark.parametrize("checksums", ["when_supported", "when_required"])
def test_the_store_can_check_every_body(proxy, prefix, part_bytes, checksums):
    seen = seen_by(proxy)
    box = mailbox(proxy.endpoint, prefix, request_checksums=checksums)
    assert all(put(box, *payload(nbytes)) for nbytes in (10, 100_000, part_bytes + 1))
    for request in (request for request in seen if request.method == "PUT"):
        sha256 = hashlib.sha256(request.body)
        sent = " ".join(request.headers).lower()
        if checksums == "when_required":
            assert request.header("x-amz-content-sha256") == sha256.hexdigest()
            assert "checksum" not in sent
        elif "partNumber" in request.path:
            assert request.header("x-amz-checksum-crc32")
        else:
            assert base64.b64decode(request.header("x-amz-checksum-sha256")) == sha256.digest()


def test_small_objects_take_one_request_each_on_one_connection(seaweedfs, prefix, proxy):
    proxy.upstream = seaweedfs  # moto closes each connection
    box = mailbox(proxy.endpoint, prefix, max_concurrency=1)
    assert (put(box, "first", b""), keys(box)) == (True, ["first"])
    proxy.requests.clear()
    assert (put(box, "a", b"1"), put(box, "a", b"2"), get(box, "a")) == (True, False, b"1")
    assert (get(box, "b"), len(proxy.requests), proxy.connections) == (None, 4, 1)


def test_a_pickled_mailbox_works(box):
    assert get(pickle.loads(pickle.dumps(box)), "known") == b"x"


def test_a_mailbox_that_a_release_has_pickled_works(proxy, monkeypatch):
    monkeypatch.setenv("AWS_ENDPOINT_URL", proxy.endpoint)
    seen = seen_by(proxy)
    box = pickle.loads(Path(__file__).with_name("e221aca.pickle").read_bytes())
    assert (put(box, "a", b"1"), keys(box)) == (True, ["a"])
    assert seen[0].path.startswith("/tests/pickled/")
    assert seen[0].header("x-amz-request-payer") == "requester"


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_has_threads_and_connections_of_its_own(box):
    if (child := os.fork()) == 0:
        try:
            os._exit(get(box, "known") != b"x")
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0
    assert get(box, "known") == b"x"
