"""Lost answers, errors and large payloads, behind a proxy that injects faults."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from obstore.store import GCSStore
from tests.mailbox.cloud.fake_google import TOKEN
from tests.mailbox.s3.boxes import always, delete, first, get, keys, payload, put
from tests.mailbox.s3.fault_proxy import Fault, FaultProxy

import gradientmail as gm
from gradientmail import MailboxRefused, MailboxUnavailable, ProtocolError
from gradientmail.mailbox.base import Throttled, get_at_most
from gradientmail.mailbox.cloud import bucket
from gradientmail.mailbox.download import Download, downloading
from gradientmail.mailbox.urls import cloud_address

only_google = pytest.mark.parametrize("cloud", ["google"])


def test_a_lost_answer_makes_no_second_winner(box, proxy):
    proxy.decide = first(1, Fault("drop after"), "PUT")
    with pytest.raises(MailboxUnavailable):
        put(box, "record", b"first")
    assert not put(box, "record", b"second")
    assert not put(box, "record", b"first")
    assert get(box, "record") == b"first"


def test_a_request_that_obstore_repeats_keeps_its_condition(google):
    with FaultProxy(google.endpoint) as proxy:
        options = {"bearer_token": TOKEN, "client_options": {"allow_http": True}}
        box = gm.CloudMailbox(GCSStore("tests", prefix="run", base_url=proxy.endpoint, **options))
        assert put(box, "record", b"first")
        proxy.decide = first(1, Fault("answer", 503), "PUT")
        assert not put(box, "record", b"second")
        assert proxy.struck["answer"] == 1
    assert {name: data for name, (_, data) in google.objects.items()} == {"run/record": b"first"}


@only_google
def test_a_store_that_overwrites_gets_no_record(url, google):
    google.has_preconditions = False
    box = gm.open_mailbox(url)
    for _ in range(2):
        with pytest.raises(MailboxRefused, match="overwrites"):
            put(box, "record", b"x")
    assert google.objects == {}


@pytest.mark.parametrize(
    ("fault", "error"),
    [
        *(
            (Fault("answer", status), MailboxUnavailable)
            for status in (401, 408, 409, 429, 500, 503)
        ),
        *((Fault("answer", status), MailboxRefused) for status in (400, 403, 404, 501)),
        (Fault("drop before"), MailboxUnavailable),
    ],
    ids=lambda value: f"{value.kind} {value.status}" if isinstance(value, Fault) else "",
)
@pytest.mark.each_value
def test_every_operation_tells_an_outage_from_a_refusal(box, proxy, fault, error):
    proxy.decide = always(fault)
    for call, *arguments in (put, "new", b"x"), (get, "known"), (keys,), (delete, "known"):
        with pytest.raises(error, match="tests/deep/run-") as caught:
            call(box, *arguments)
        assert isinstance(caught.value, Throttled) is (fault.status in (429, 503))


@only_google
def test_a_throttled_second_write_of_the_probe_is_repeated(url_at, proxy):
    faults = [None, Fault("answer", 429)]
    proxy.decide = lambda request: faults.pop(0) if faults and request.method == "PUT" else None
    assert put(gm.open_mailbox(url_at(proxy.endpoint)), "a", b"x")
    assert proxy.struck["answer"] == 1


@only_google
@pytest.mark.parametrize("status", [200, 409, 412])
def test_a_put_that_the_store_never_saw_has_neither_won_nor_lost(box, proxy, status):
    proxy.decide = always(Fault("answer", status), "PUT")
    with pytest.raises(MailboxUnavailable):
        put(box, "new", b"x")


def test_a_bare_404_does_not_mean_missing(box, proxy):
    assert get(box, "other") is None
    delete(box, "other")
    assert len(proxy.requests) == 2
    proxy.decide = always(Fault("answer", 404, body="nginx"), "known")
    with pytest.raises(MailboxUnavailable):
        get(box, "known")


def test_a_missing_bucket_is_no_empty_run(url):
    box = gm.open_mailbox(url.replace("://tests/", "://absent/"))
    for call, *arguments in (put, "a", b"x"), (get, "a"), (keys,), (delete, "a"):
        with pytest.raises(MailboxRefused, match="create the bucket"):
            call(box, *arguments)


@only_google
def test_a_silent_store_is_unavailable(url_at, proxy, monkeypatch):
    monkeypatch.setattr(bucket, "SILENT_SECONDS", 0.1)
    proxy.decide = always(Fault("delay", seconds=600))
    with pytest.raises(MailboxUnavailable):
        get(gm.open_mailbox(url_at(proxy.endpoint)), "a")


@only_google
def test_an_unanswered_upload_ends_and_the_next_one_may_take_longer(url_at, proxy, monkeypatch):
    monkeypatch.setattr(bucket, "UPLOAD_SECONDS", (0.2, 600))
    monkeypatch.setattr(bucket, "UPLOAD_RETRIES", 0)
    box = gm.open_mailbox(url_at(proxy.endpoint))
    key, data = payload(2**17)
    assert put(box, "first", b"")
    proxy.decide = always(Fault("delay", seconds=600))
    with pytest.raises(MailboxUnavailable):
        put(box, key, data)
    proxy.decide = always(Fault("delay", seconds=0.5))
    assert put(box, *payload(2**17 + 1))


def test_a_large_payload_travels_in_parts_and_outlasts_a_failed_one(box, proxy, large):
    key, data = large
    proxy.decide = first(1, Fault("answer", 503), "PUT")
    assert put(box, key, data)
    parts = [
        request for request in proxy.requests if "partNumber=" in request or "blockid=" in request
    ]
    assert len(parts) == 4 + 1
    proxy.requests.clear()
    assert get(box, key) == data
    assert len(proxy.requests) == 4
    assert not put(box, key, data)
    assert len(proxy.requests) == 4 + 1


def test_a_large_record_is_created_once(box, large):
    bodies = [bytes([number]) * len(large[1]) for number in range(3)]
    with ThreadPoolExecutor(3) as pool:
        won = list(pool.map(lambda body: put(box, "record", body), bodies))
    assert sum(won) == 1
    assert get(box, "record") == bodies[won.index(True)]


def test_a_writer_loses_if_another_stores_the_same_payload_first(box, url, proxy, large):
    def decide(request):
        if "blocklist" in request.path or (request.method == "POST" and "uploadId" in request.path):
            with ThreadPoolExecutor(1) as pool:
                assert pool.submit(put, gm.open_mailbox(url), *large).result()
            return Fault("answer", 400, "InvalidBlockList")
        return None

    proxy.decide = decide
    assert not put(box, *large)
    assert get(box, large[0]) == large[1]


def test_a_broken_download_goes_on_in_the_callers_buffer(box, proxy, large):
    key, data = large
    assert put(box, key, data)
    buffer = bytearray(len(data))
    with downloading(Download(take=lambda _: memoryview(buffer))):
        proxy.decide = always(Fault("truncate"), f"bytes={2**21}-")
        with pytest.raises(MailboxUnavailable):
            get(box, key)
        proxy.decide = lambda _: None
        proxy.requests.clear()
        assert get(box, key) == data == buffer
    assert len(proxy.requests) == 1


def test_an_empty_payload_is_read_and_an_oversized_one_is_refused(box):
    key, data = payload(100_000)
    assert put(box, key, b"")
    assert get(box, key) == b""
    assert put(box, "large", data)
    with pytest.raises(ProtocolError):
        asyncio.run(get_at_most(box, "large", 99_999))


@only_google
def test_a_cancelled_upload_leaves_nothing(url_at, proxy, google, large):
    box = gm.CloudMailbox(cloud_address(url_at(proxy.endpoint)), max_concurrency=1)
    key = large[0]
    data = bytearray(large[1])
    begun = threading.Event()
    changed = threading.Event()

    def decide(request):
        if "partNumber" in request.path:
            begun.set()
            changed.wait()

    async def main():
        upload = asyncio.ensure_future(box.put_if_absent(key, data))
        await asyncio.to_thread(begun.wait)
        upload.cancel()
        await asyncio.wait([upload])
        data[:] = bytes(len(data))
        changed.set()

    proxy.decide = decide
    asyncio.run(main())
    assert keys(box) == []  # on the only thread, and so after the upload
    assert google.uploads == {}


@only_google
@pytest.mark.usefixtures("large")
def test_uploads_share_one_limit_of_parts(box, proxy):
    held = []
    at_once = []
    two_have_met = asyncio.Event()

    async def hold():
        await two_have_met.wait()
        held.pop()

    def decide(request):
        if request.method != "PUT":
            return None
        held.append(request.path)
        at_once.append(len(held))
        if len(held) > 1:
            two_have_met.set()
        return Fault("delay", seconds=0.5, hold=hold)

    async def main():
        sizes = 7 * 2**20, 4 * 2**20, 2 * 2**20, 2**20
        return await asyncio.gather(*(box.put_if_absent(*payload(size)) for size in sizes))

    proxy.decide = decide
    assert all(asyncio.run(main()))
    assert 1 < max(at_once) <= 6
