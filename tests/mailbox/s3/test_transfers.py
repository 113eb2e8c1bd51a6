"""Payloads, whole and in parts, over connections that break."""

import asyncio
import itertools
import threading
import time

import pytest
from tests.mailbox.s3 import servers
from tests.mailbox.s3.boxes import BUCKET, always, first, get, keys, mailbox, payload, put, wait_for
from tests.mailbox.s3.fault_proxy import Fault

from gradientmail import MailboxRefused, MailboxUnavailable
from gradientmail.errors import ProtocolError
from gradientmail.mailbox import parts
from gradientmail.mailbox.base import Abandoned, get_at_most
from gradientmail.mailbox.download import Download, downloading
from gradientmail.mailbox.s3 import bucket
from gradientmail.mailbox.s3.body import CHUNK_BYTES, Body

BUSY = Fault("answer", 503, "SlowDown")


@pytest.fixture
def large(part_bytes):
    """The key and the bytes of a payload of three parts."""
    return payload(3 * part_bytes - 7)


def sent_parts(proxy):
    return sum("partNumber" in line for line in proxy.requests)


def open_uploads(proxy, prefix):
    answer = servers.client(proxy.upstream).list_multipart_uploads(Bucket=BUCKET, Prefix=prefix)
    return answer.get("Uploads", [])


@pytest.mark.parametrize("checksums", ["when_supported", "when_required"])
def test_a_server_that_checks_signatures_takes_every_size(seaweedfs, prefix, checksums):
    box = mailbox(seaweedfs, prefix, request_checksums=checksums)
    for key, data in map(payload, (10, 2**20, 33 * 2**20)):
        assert (put(box, key, data), put(box, key, data)) == (True, False)
        assert get(box, key) == data
    asyncio.run(box.delete(keys(box)))
    assert keys(box) == []


@pytest.mark.parametrize(
    ("fault", "words", "again"),
    [
        (BUSY, ["POST", "?uploads"], 0),
        (BUSY, ["partNumber=2"], 3),
        (Fault("drop before"), ["partNumber=2"], 3),
        (Fault("answer", 200), ["partNumber=2"], 3),
        (BUSY, ["POST", "uploadId"], 0),
        (Fault("answer", 200, body="<Result></Result>"), ["POST", "uploadId"], 0),
        (Fault("drop after"), ["POST", "uploadId"], 0),
    ],
)
@pytest.mark.one_case
def test_an_upload_repeats_only_the_request_that_failed(box, proxy, large, fault, words, again):
    proxy.decide = first(3, fault, *words)
    assert put(box, *large) is True
    assert sent_parts(proxy) == 3 + again
    assert get(box, large[0]) == large[1]


def test_a_failed_upload_leaves_nothing(box, proxy, prefix, large):
    lost = always(Fault("drop before"), "partNumber=3")
    busy = first(2, BUSY, "DELETE")
    proxy.decide = lambda request: lost(request) or busy(request)
    with pytest.raises(MailboxUnavailable):
        put(box, *large)
    wait_for(proxy, "DELETE", "uploadId")
    assert (get(box, large[0]), open_uploads(proxy, f"{prefix}/")) == (None, [])


def test_a_cancelled_upload_leaves_nothing(box, proxy, prefix, large, monkeypatch):
    monkeypatch.setattr("gradientmail.mailbox.bucket.PAUSES_SECONDS", (1e6,))
    proxy.decide = always(BUSY, "partNumber")

    async def main():
        upload = asyncio.ensure_future(box.put_if_absent(*large))
        while sent_parts(proxy) < 3:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        upload.cancel()

    asyncio.run(main())
    wait_for(proxy, "DELETE", "uploadId")
    assert (get(box, large[0]), open_uploads(proxy, f"{prefix}/")) == (None, [])


def test_an_upload_that_the_store_has_forgotten_is_no_success(box, proxy, large):
    proxy.decide = first(1, Fault("answer", 404, "NoSuchUpload"), "POST", "uploadId")
    with pytest.raises(MailboxUnavailable):
        put(box, *large)
    assert put(box, *large) is True


@pytest.mark.parametrize("words", [["partNumber"], ["POST", "uploadId"]])
@pytest.mark.full_size
def test_a_payload_goes_whole_if_a_policy_denies_parts(box, proxy, large, words):
    proxy.decide = always(Fault("answer", 403, "AccessDenied"), *words)
    for key, data in large, payload(len(large[1]) + 1):
        proxy.requests.clear()
        assert put(box, key, data)
        assert get(box, key) == data
    assert not any("uploads" in line for line in proxy.requests)
    proxy.decide = always(Fault("answer", 403, "AccessDenied"), "PUT")
    with pytest.raises(MailboxRefused):
        put(box, *payload(len(large[1]) + 2))


def test_a_payload_whose_answer_is_lost_is_found(box, proxy):
    proxy.decide = always(Fault("reset"), "PUT")
    assert put(box, *payload(100_000)) is False
    assert get(box, payload(100_000)[0]) == payload(100_000)[1]


def test_an_upload_that_waits_in_a_proxy_gets_more_time(box, proxy, monkeypatch):
    monkeypatch.setattr(bucket, "TIMEOUTS_SECONDS", (0.2, 60.0))
    proxy.decide = always(Fault("delay", seconds=600), "PUT")
    with pytest.raises(MailboxUnavailable, match="ReadTimeout"):
        put(box, "one", bytes(100_000))
    proxy.decide = always(Fault("delay", seconds=0.6), "PUT")
    assert put(box, "two", bytes(100_000))


def test_the_callers_buffer_is_released(box, large):
    for key, data in payload(100_000), large:
        buffer = bytearray(data)
        assert put(box, key, buffer)
        buffer.clear()  # raises while a view of it exists


def test_a_download_goes_on_where_it_broke(box, proxy, large, part_bytes):
    key, data = large
    last = f"bytes={2 * part_bytes}-"
    put(box, key, data)
    proxy.decide = always(Fault("truncate"), last)

    async def main():
        with downloading(download := Download()):
            while len(download.parts) < 2:
                with pytest.raises(MailboxUnavailable):
                    await box.get(key)
            proxy.decide = lambda _: None
            proxy.requests.clear()
            return bytes(await box.get(key))

    assert asyncio.run(main()) == data
    assert len(proxy.requests) == 1


@pytest.mark.parametrize("new", [b"\xff" * 3 * 2**20, b"short", None], ids=["same", "less", "none"])
@pytest.mark.one_case
def test_an_object_that_changes_between_ranges_is_not_mixed(box, proxy, prefix, part_bytes, new):
    put(box, "odd", bytes(3 * part_bytes))
    s3 = servers.client(proxy.upstream)
    place = {"Bucket": BUCKET, "Key": f"{prefix}/odd"}

    def decide(request):
        if not request.header("range").startswith("bytes=0-"):
            proxy.decide = lambda _: None
            s3.put_object(**place, Body=new) if new else s3.delete_object(**place)

    proxy.decide = decide
    assert get(box, "odd") == new


@pytest.mark.parametrize("span", ["bytes 1-4/5", "bytes 0-3/9", "bytes 0-8/9", "nonsense"])
@pytest.mark.one_case
def test_an_answer_with_the_wrong_range_is_not_accepted(box, proxy, span):
    headers = ('ETag: "1"', f"Content-Range: {span}")
    proxy.decide = always(Fault("answer", 206, headers=headers, body="abcd"))
    with pytest.raises(MailboxUnavailable):
        get(box, "known")


def test_a_store_may_ignore_ranges(box, proxy, part_bytes):
    body = "x" * (part_bytes + 5)
    proxy.decide = always(Fault("answer", 200, headers=('ETag: "1"',), body=body))
    assert get(box, "any") == body.encode()


def test_a_transfer_adapts_to_a_limit_on_connections(box, large, monkeypatch):
    request = bucket.S3Bucket.call
    only_one = threading.Lock()

    def limited(*arguments, **parameters):
        if not only_one.acquire(blocking=False):
            raise MailboxUnavailable("too many connections")
        try:
            return request(*arguments, **parameters)
        finally:
            only_one.release()

    monkeypatch.setattr(bucket.S3Bucket, "call", limited)
    assert put(box, *large)
    assert get(box, large[0]) == large[1]


def test_an_object_above_the_readers_limit_takes_no_memory(box):
    put(box, "a", bytes(100_000))

    async def main():
        with downloading(Download(take=pytest.fail)), pytest.raises(ProtocolError, match="100000"):
            await get_at_most(box, "a", 99_999)
        return len(await get_at_most(box, "a", 100_000))

    assert asyncio.run(main()) == 100_000


def test_parts_cover_the_object_within_the_limits_of_s3():
    sizes = (1, 2**24 + 1, 2**30, 5 * 2**30 + 1, 700 * 2**30 + 7, parts.MAX_OBJECT_BYTES)
    for nbytes, width in itertools.product(sizes, (1, 6, 100)):
        pieces = parts.cut(nbytes, width)
        assert len(pieces) <= 10_000
        assert (pieces[0][0], pieces[-1][1]) == (0, nbytes)
        assert all(piece[1] == other[0] for piece, other in itertools.pairwise(pieces))
        lengths = {stop - start for start, stop in pieces[:-1]}
        assert len(lengths) <= 1  # some stores want parts of one size
        assert all(5 * 2**20 <= length <= 5 * 2**30 for length in lengths)
    with pytest.raises(ValueError, match="TiB"):
        parts.cut(parts.MAX_OBJECT_BYTES + 1, 8)


@pytest.mark.parametrize("moment", range(4))
def test_a_buffer_changed_after_a_cancellation_never_completes_a_body(moment):
    """The caller is cancelled when the chunk number ``moment`` has been read, but not yet sent."""
    abandoned = threading.Event()
    data = bytearray(3 * CHUNK_BYTES + 1)
    sent = b""
    body = Body(memoryview(data), abandoned)
    try:
        for number in range(4):
            chunk = body.read()
            if number == moment:
                abandoned.set()
                data[:] = b"\xff" * len(data)
            sent += chunk
    except Abandoned:
        assert len(sent) < len(data)
    else:
        assert sent == bytes(len(data))


def test_a_put_that_is_cancelled_after_its_headers_stores_nothing(seaweedfs, prefix):
    box = mailbox(seaweedfs, prefix)
    abandoned = threading.Event()
    abandoned.set()
    with pytest.raises(MailboxUnavailable):
        box._connected().put(f"{prefix}/a", Body(memoryview(bytes(100_000)), abandoned))
    time.sleep(0.2)  # the store goes on after the connection has ended
    assert put(box, "a", b"1")
