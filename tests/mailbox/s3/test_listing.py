"""Listings of stores that order, cut and page as they like, and deletions of many keys."""

import asyncio
from urllib.parse import parse_qs, quote, urlsplit

import pytest
from tests.mailbox.s3.boxes import always, delete, first, keys, mailbox, put
from tests.mailbox.s3.fault_proxy import Fault

from gradientmail import MailboxRefused, MailboxUnavailable, S3Mailbox

KEYS = (
    *(f"leases/{name}/0000000001.json" for name in ("a-b", "a.b", "a")),
    "rounds/",
    "rounds/0000000001.json",
    *(f"rounds/0000000002{end}" for end in ("-x.json", ".json", ".json.bak", "/note")),
    "rounds/0000000010.json",
    "rounds/é + %20&<x>.json",
)
ORDERS = {"bytes": str.encode, "folders": lambda key: key.split("/")}


def listing(order, *, cuts=True):
    """Answers with ``KEYS`` in this order, four a page."""

    def decide(request):
        query = {name: value for name, [value] in parse_qs(urlsplit(request.path).query).items()}
        after = query.get("start-after", "") if cuts else ""
        names = sorted((f"run/{key}" for key in KEYS), key=order)
        names = [x for x in names if x.startswith(query["prefix"]) and order(x) > order(after)]
        start = int(query.get("continuation-token", 0))
        page = "".join(
            f"<Contents><Key>{quote(x)}</Key></Contents>" for x in names[start : start + 4]
        )
        return Fault(
            "answer",
            200,
            body=f"<ListBucketResult><EncodingType>url</EncodingType>{page}"
            f"<NextContinuationToken>{start + 4}</NextContinuationToken>"
            f"<IsTruncated>{str(start + 4 < len(names)).lower()}</IsTruncated></ListBucketResult>",
        )

    return decide


@pytest.mark.parametrize(("order", "cuts"), [("bytes", True), ("folders", True), ("bytes", False)])
@pytest.mark.one_case
def test_a_listing_has_every_key_however_the_store_orders_and_pages(proxy, order, cuts):
    proxy.decide = listing(ORDERS[order], cuts=cuts)
    box = mailbox(proxy.endpoint, "run")

    async def main():
        for prefix in ("", "rounds/", "leases/", "leases/a"):
            for after in ("", *KEYS, "rounds/0000000002", "zz"):
                wanted = [x for x in KEYS if x.startswith(prefix) and x > after and x[-1] != "/"]
                assert await box.list(prefix, after=after) == sorted(wanted), (prefix, after)

    asyncio.run(main())
    assert any("start-after" in line for line in proxy.requests)


def test_a_directory_bucket_is_asked_only_for_whole_folders(proxy):
    """S3 Express has sessions, lists in no order, and takes no start and no part of a name."""
    pages = listing(lambda key: key[::-1])
    session = "".join(f"<{x}>x</{x}>" for x in ("AccessKeyId", "SecretAccessKey", "SessionToken"))
    session = f"<Credentials>{session}<Expiration>2999-01-01T00:00:00Z</Expiration></Credentials>"

    def decide(request):
        if "?session" in request.path:
            return Fault("answer", 200, body=f"<Result>{session}</Result>")
        if request.header("x-amz-s3session-token") != "x":
            return Fault("answer", 403, "AccessDenied")
        query = parse_qs(urlsplit(request.path).query)
        if "start-after" in query or not query["prefix"][0].endswith("/"):
            return Fault("answer", 400, "InvalidRequest")
        return pages(request)

    proxy.decide = decide
    box = S3Mailbox("b--use1-az4--x-s3", "run", endpoint_url=proxy.endpoint, region="us-east-1")
    assert keys(box, "leases/a") == list(KEYS[:3])
    assert asyncio.run(box.list("rounds/", after="rounds/0000000009.json")) == list(KEYS[-2:])


def test_a_throttled_page_does_not_restart_the_listing(proxy):
    busy = first(3, Fault("answer", 503), "continuation-token=8")
    pages = listing(str.encode)
    proxy.decide = lambda request: busy(request) or pages(request)
    assert len(keys(mailbox(proxy.endpoint, "run"))) == len(KEYS) - 1
    assert len(proxy.requests) == 3 + 3


@pytest.mark.parametrize("token", ["", "<NextContinuationToken>same</NextContinuationToken>"])
def test_a_listing_whose_pages_never_advance_is_an_outage(proxy, token):
    body = f"<ListBucketResult><IsTruncated>true</IsTruncated>{token}</ListBucketResult>"
    proxy.decide = always(Fault("answer", 200, body=body))
    with pytest.raises(MailboxUnavailable):
        keys(mailbox(proxy.endpoint, "run"))
    assert len(proxy.requests) <= 2


def test_keys_are_deleted_in_batches_of_a_thousand(proxy):
    sizes = []

    def decide(request):
        sizes.append(request.body.count(b"<Key>"))
        return Fault("answer", 200, body="<DeleteResult></DeleteResult>")

    proxy.decide = decide
    delete(mailbox(proxy.endpoint, "run"), *map(str, range(2500)))
    assert sizes == [1000, 1000, 500]


def test_a_key_that_a_batch_leaves_is_deleted_or_reported(box, proxy, prefix):
    error = f"<Error><Key>{prefix}/known</Key><Code>InternalError</Code></Error>"
    batch = always(Fault("answer", 200, body=f"<DeleteResult>{error}</DeleteResult>"), "POST")
    proxy.decide = lambda request: batch(request) or Fault("answer", 403, "AccessDenied")
    with pytest.raises(MailboxRefused, match="s3:DeleteObject"):
        delete(box, "known", "other")
    busy = first(2, Fault("answer", 503), "DELETE")
    proxy.decide = lambda request: batch(request) or busy(request)
    delete(box, "known", "other")
    assert keys(box) == []


def test_a_store_without_batches_is_asked_for_one_only_once(box, proxy):
    proxy.decide = always(Fault("answer", 501, "NotImplemented"), "POST")
    for _ in range(2):
        assert put(box, "a", b"1")
        delete(box, "a", "known")
    assert keys(box) == []
    assert proxy.struck["answer"] == 1


def test_keys_that_xml_cannot_hold_are_deleted(box):
    odd = ["bell\x07", "return\r", "<&>"]
    assert all(put(box, key, b"1") for key in odd)
    delete(box, *odd)
    assert keys(box) == ["known"]
