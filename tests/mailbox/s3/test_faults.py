"""A bucket behind a proxy that breaks requests: each error has its kind, and nothing is lost."""

import asyncio
import time
from random import Random

import pytest
from tests.mailbox.s3.boxes import always, delete, first, get, keys, mailbox, put
from tests.mailbox.s3.fault_proxy import TRANSIENT, Fault

from gradientmail import MailboxRefused, MailboxUnavailable
from gradientmail.mailbox import bucket
from gradientmail.mailbox.base import Throttled, Unreadable
from gradientmail.mailbox.retrying import RetryingMailbox
from gradientmail.node.records import ExtendedExchange
from gradientmail.utils.clock import MonotonicClock

APART_SECONDS = bucket.APART_SECONDS
CALLS = (
    lambda box: put(box, "new", b"1"),
    lambda box: get(box, "known"),
    keys,
    lambda box: delete(box, "new"),
    lambda box: delete(box, "new", "other"),
)


def test_a_busy_store_is_unavailable(box, proxy):
    others = [(503, "ServiceUnavailable"), (400, "KMS.ThrottlingException")]
    for status, code in [*TRANSIENT, (400, "RequestTimeout"), (307, "TemporaryRedirect"), *others]:
        region = ("x-amz-bucket-region: us-east-1",)
        proxy.decide = always(Fault("answer", status, code, headers=region))
        for call in CALLS:
            with pytest.raises(MailboxUnavailable, match=f"{status} {code}") as caught:
                call(box)
            assert isinstance(caught.value, Throttled) is (status in (429, 503) or "KMS" in code)
    proxy.decide = lambda _: None
    assert [call(box) for call in CALLS] == [True, b"x", ["known", "new"], None, None]


def test_a_refusal_quotes_the_store(box, proxy):
    for status, code in [
        (404, "NoSuchBucket"),
        (403, "AccessDenied"),
        (501, "NotImplemented"),
        (400, "NeverHeardOf"),
        (507, "InsufficientStorage"),
    ]:
        proxy.decide = always(Fault("answer", status, code))
        for call in CALLS:
            with pytest.raises(MailboxRefused, match=rf"'tests'.* {status} {code} \(injected\); "):
                call(box)


@pytest.mark.parametrize("kind", ["drop before", "drop after", "reset", "truncate"])
@pytest.mark.one_case
def test_a_connection_that_breaks_is_an_outage(kind, box, proxy):
    for call in CALLS[1:3]:
        proxy.decide = first(1, Fault(kind))
        with pytest.raises(MailboxUnavailable):
            call(box)
    assert get(box, "known") == b"x"
    if kind != "truncate":  # the answer to a put has no body
        proxy.decide = first(1, Fault(kind))
        with pytest.raises(MailboxUnavailable):
            put(box, "new", b"data")
        assert put(box, "new", b"data") is (kind == "drop before")


@pytest.mark.parametrize("fault", [Fault("truncate"), Fault("answer", 500), Fault("answer", 503)])
def test_an_object_that_the_store_fails_to_read_may_be_damaged(box, proxy, fault):
    proxy.decide = always(fault)
    with pytest.raises(MailboxUnavailable) as caught:
        get(box, "known")
    assert isinstance(caught.value, Unreadable) is (fault.status == 500)


def test_a_write_whose_answer_was_lost_is_recognized(box, proxy):
    store = RetryingMailbox(box, clock=MonotonicClock(), random=Random(1))
    exchange = ExtendedExchange(store)
    for learner, wins in ("a", True), ("b", False):
        proxy.decide = first(1, Fault("drop after"), "PUT")
        assert asyncio.run(exchange.claim(3, 1, learner)) is wins


@pytest.mark.parametrize(("status", "code"), [(409, "ConditionalRequestConflict"), (429, "Many")])
def test_a_put_that_conflicts_with_another_wins_loses_or_is_unavailable(box, proxy, status, code):
    proxy.decide = first(1, Fault("answer", status, code), "PUT")
    assert put(box, "new", b"1") is True
    proxy.decide = always(Fault("answer", status, code), "PUT")
    assert put(box, "new", b"2") is False
    with pytest.raises(MailboxUnavailable, match=code):
        put(box, "other", b"1")


# Answers that are not the store's

HTML = ("Content-Type: text/html",)
PAGE = "<html><body>Back soon</body></html>"
FOREIGN = {
    "page": Fault("answer", 200, headers=(*HTML, 'ETag: "static"'), body=PAGE),
    "empty": Fault("answer", 200),
    "404": Fault("answer", 404, headers=HTML, body=PAGE),
    "403": Fault("answer", 403, headers=HTML, body=PAGE),
    "301": Fault("answer", 301, headers=(*HTML, "Location: https://127.0.0.1/?token=s"), body=PAGE),
    "307": Fault("answer", 307, headers=(*HTML, "Location: https://127.0.0.1/?token=s"), body=PAGE),
}


@pytest.mark.parametrize("name", FOREIGN)
@pytest.mark.one_case
def test_a_proxys_answer_is_refused_at_first_and_an_outage_later(box, proxy, prefix, name):
    proxy.decide = always(FOREIGN[name])
    with pytest.raises(MailboxRefused, match="Check the endpoint") as caught:
        get(mailbox(proxy.endpoint, prefix), "known")
    assert "token" not in str(caught.value)
    assert len(proxy.requests) <= 2
    for call in CALLS[:3]:
        with pytest.raises(MailboxUnavailable):
            call(box)


def test_a_listing_decides_what_a_bare_404_means(box, proxy):
    proxy.decide = always(FOREIGN["404"], "Range")
    assert get(box, "missing") is None
    with pytest.raises(MailboxUnavailable):
        get(box, "known")


def test_an_error_with_status_200_is_no_empty_listing(box, proxy):
    body = '<Error xmlns="http://s3.amazonaws.com/doc/2006-03-01/"><Code>SlowDown</Code></Error>'
    proxy.decide = always(Fault("answer", 200, body=body))
    with pytest.raises(MailboxUnavailable):
        keys(box)


def test_an_object_may_contain_a_web_page(box):
    assert put(box, "page.html", PAGE.encode())
    assert get(box, "page.html") == PAGE.encode()


THERE = ("x-amz-bucket-region: eu-west-1",)
MALFORMED = "<Error><Code>AuthorizationHeaderMalformed</Code><Region>eu-west-1</Region></Error>"


@pytest.mark.parametrize(
    "moved",
    [
        Fault("answer", 301, "PermanentRedirect", headers=THERE),
        Fault("answer", 301, "PermanentRedirect"),
        Fault("answer", 400, body=MALFORMED),
    ],
    ids=["header", "when asked", "body"],
)
def test_a_redirect_to_another_region_is_followed_once(box, proxy, moved):
    asked = always(Fault("answer", 301, headers=THERE), "HEAD")
    elsewhere = always(moved, "/us-east-1/s3/")
    proxy.decide = lambda request: asked(request) or elsewhere(request)
    assert put(box, "new", bytes(100_000))
    proxy.requests.clear()
    assert (get(box, "new"), len(proxy.requests)) == (bytes(100_000), 1)


# The test of create-once

WITHOUT_CONDITIONS = [Fault("lie"), Fault("answer", 501, "NotImplemented")]


@pytest.mark.parametrize("fault", WITHOUT_CONDITIONS, ids=["ignored", "refused"])
def test_a_store_without_conditions_needs_allow_overwrites(fault, proxy, prefix):
    proxy.decide = always(fault, "If-None-Match")
    box = mailbox(proxy.endpoint, prefix)
    for _ in range(2):
        with pytest.raises(MailboxRefused, match=r"If-None-Match.*allow_overwrites=True"):
            put(box, "a", b"1")
    assert keys(box) == []
    box = mailbox(proxy.endpoint, prefix, allow_overwrites=True)
    assert (put(box, "a", b"1"), put(box, "a", b"2"), get(box, "a")) == (True, False, b"1")


def test_throttling_does_not_hide_that_conditions_are_ignored(proxy, prefix):
    faults = [Fault("lie"), Fault("answer", 429, "TooManyRequests"), None]
    proxy.decide = lambda request: faults.pop() if request.method == "PUT" else None
    with pytest.raises(MailboxRefused, match="ignores If-None-Match"):
        put(mailbox(proxy.endpoint, prefix), "a", b"1")


def test_a_refusal_of_all_writes_is_not_blamed_on_the_condition(proxy, prefix):
    proxy.decide = always(Fault("answer", 400, "InvalidRequest"), "PUT")
    with pytest.raises(MailboxRefused, match="InvalidRequest") as caught:
        put(mailbox(proxy.endpoint, prefix), "a", b"1")
    assert "If-None-Match" not in str(caught.value)


def test_a_mailbox_tests_the_store_once_and_leaves_nothing(proxy, prefix):
    box = mailbox(proxy.endpoint, prefix)

    async def main():
        await asyncio.gather(*(box.put_if_absent(f"{number}", b"x") for number in range(10)))

    asyncio.run(main())
    probes = [line.split()[0] for line in proxy.requests if "/.tmp/create-once" in line]
    assert probes == ["PUT", "PUT", "DELETE"]


def test_the_test_of_the_store_waits_only_if_it_must(proxy, prefix, monkeypatch):
    monkeypatch.setattr(bucket, "APART_SECONDS", -1.0)  # ``sleep`` would raise
    assert put(mailbox(proxy.endpoint, prefix), "a", b"1")


def test_a_store_may_take_only_one_write_a_second_to_a_key(proxy, prefix, monkeypatch):
    monkeypatch.setattr(bucket, "APART_SECONDS", APART_SECONDS)
    written = {}

    def decide(request):
        if request.method != "PUT":
            return None
        before = written.get(request.path, -1.0)
        written[request.path] = time.monotonic()
        return Fault("answer", 429, "TooManyRequests") if time.monotonic() < before + 1 else None

    proxy.decide = decide
    assert put(mailbox(proxy.endpoint, prefix), "a", b"1")
