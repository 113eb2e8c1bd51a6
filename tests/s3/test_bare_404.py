"""A 404 without an error code may come from a proxy, and does not prove that an object is gone."""

import asyncio

import pytest
from tests.s3.fault_proxy import Fault, FaultProxy

from gradientmail.errors import MailboxRefused, MailboxUnavailable
from gradientmail.mailbox.s3.store import S3Mailbox

BARE = {
    "text": Fault("answer", 404, body="404 page not found\n"),
    "html": Fault("answer", 404, body="<html><body>Not Found</body></html>"),
    "empty": Fault("answer", 404, body="0\r\n\r\n", headers=("Transfer-Encoding: chunked",)),
}
each_page = pytest.mark.parametrize("page", BARE.values(), ids=BARE)
LISTING = "<ListBucketResult><Contents><Key>p/there</Key></Contents></ListBucketResult>"


@pytest.fixture
def proxy():
    with FaultProxy("http://127.0.0.1:9", connects=False) as running:
        yield running


@pytest.fixture
def box(proxy):
    return S3Mailbox("tests", "p", endpoint_url=proxy.endpoint, region="us-east-1")


@each_page
def test_it_is_refused_at_first_and_retried_in_a_run(proxy, box, page):
    for error in (MailboxRefused, MailboxUnavailable):
        proxy.decide = lambda _: page
        for call in (box.get("a"), box.list(""), box.delete(["a"]), box.put_if_absent("a", b"")):
            with pytest.raises(error, match="check the endpoint"):
                asyncio.run(call)
        proxy.decide = lambda _: Fault("answer", 404, "NoSuchKey")
        assert asyncio.run(box.get("a")) is None


@each_page
def test_a_listing_decides_whether_the_object_is_missing(proxy, box, page):
    listing = Fault("answer", 200, body=LISTING)
    proxy.decide = lambda request: listing if "list-type" in request.path else page
    assert asyncio.run(box.get("the")) is None
    asyncio.run(box.delete(["the"]))
    with pytest.raises(MailboxUnavailable):
        asyncio.run(box.get("there"))


def test_a_request_id_shows_that_the_store_itself_answers(proxy, box):
    proxy.decide = lambda _: Fault("answer", 404, body=" ", headers=("x-amz-request-id: 1",))
    assert asyncio.run(box.get("a")) is None
    assert len(proxy.requests) == 1


def test_the_answer_to_a_head_request_never_has_a_code(proxy, box):
    proxy.decide = lambda _: Fault("answer", 404, "NoSuchKey")
    assert asyncio.run(box.get("a")) is None
    with pytest.raises(MailboxRefused, match="nothing is there"):
        asyncio.run(box.ask_store("asking", "head_object", Key="p/a"))


def test_an_object_that_appears_before_the_listing_is_read(proxy, box):
    listing, found = Fault("answer", 200, body=LISTING), Fault("answer", 200, body="{}")
    answers = iter([BARE["text"], listing, found])
    proxy.decide = lambda _: next(answers)
    assert asyncio.run(box.get("there")) == b"{}"
