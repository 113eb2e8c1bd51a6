"""A transfer in parts ends although the store allows fewer connections than there are parts."""

import asyncio
import threading
import time
from collections import Counter
from contextlib import contextmanager, suppress
from io import BytesIO

import pytest

from gradientmail.errors import MailboxUnavailable
from gradientmail.mailbox.download import Download, downloading
from gradientmail.mailbox.s3 import parts, transfers
from gradientmail.mailbox.s3.answers import Content
from gradientmail.runtime.lanes import Lanes
from gradientmail.testing.virtual_time import run_virtual

MIB = parts.MIB
DATA = b"".join(bytes([number]) * MIB for number in range(10))


class Limited:
    """Stands in for ``Requests``. It refuses transfers while ``connections`` others run."""

    def __init__(self, connections):
        self.free = threading.Semaphore(connections)
        self.moved, self.parts, self.stored = Counter(), {}, None

    def connect(self):
        if not self.free.acquire(blocking=False):
            raise MailboxUnavailable("503 too many connections")

    @contextmanager
    def moving(self, what):
        time.sleep(0.03)
        yield
        self.moved[what] += 1
        self.free.release()

    def open(self, name, stop):
        self.connect()
        return Content(BytesIO(DATA), 0, stop, len(DATA), "etag")

    def fill(self, name, found, view):
        with self.moving(0):
            found.body.readinto(view)

    def get_range(self, name, view, start, **_):
        self.connect()
        with self.moving(start):
            view[:] = DATA[start : start + view.nbytes]
        return True

    def exists(self, name):
        return False

    def begin(self, name):
        return "upload"

    def put_part(self, name, upload, number, view, abandoned):
        self.connect()
        with self.moving(number):
            self.parts[number] = bytes(view)
        return number

    def complete(self, name, upload, numbers, abandoned, **_):
        self.stored = b"".join(self.parts[number] for number in numbers)
        return True

    def abort(self, name, upload):
        return True


@pytest.fixture(autouse=True)
def _small_parts(monkeypatch):
    monkeypatch.setattr(transfers, "WHOLE_BYTES", MIB)
    monkeypatch.setattr(parts, "PART_BYTES", MIB)


def upload(store):
    lanes, abandoned = Lanes(8, "limited"), threading.Event()
    sending = transfers.send(lanes, store, "a", memoryview(DATA), abandoned, condition=False)
    return asyncio.run(sending)


@pytest.mark.parametrize("connections", [1, 2, 4])
def test_a_download_gets_each_range_once(connections):
    async def main():
        with downloading(Download()):
            for _ in range(2):  # the first range alone may take the only connection
                with suppress(MailboxUnavailable):
                    return await transfers.fetch(lanes, store, "a", take, bulk=True)
        return None

    def take(nbytes):
        return memoryview(bytearray(nbytes))

    store, lanes = Limited(connections), Lanes(8, "limited")
    assert asyncio.run(main()) == DATA
    assert list(store.moved.values()) == [1] * 10


@pytest.mark.parametrize("connections", [1, 2, 4])
def test_an_upload_sends_each_part_once(connections):
    store = Limited(connections)
    assert upload(store)
    assert store.stored == DATA
    assert list(store.moved.values()) == [1] * 10


def test_an_upload_fails_when_no_part_gets_through():
    store = Limited(0)
    with pytest.raises(MailboxUnavailable, match="too many connections"):
        upload(store)
    assert store.stored is None


def test_a_transfer_widens_again_after_a_short_refusal():
    async def main():
        clock = asyncio.get_running_loop().time
        refusals, running, widths = [MailboxUnavailable] * 5, set(), []

        async def work(item):
            if item and refusals:
                raise refusals.pop()("503")
            running.add(item)
            widths.append(len(running))
            await asyncio.sleep(1 + item / 1000)
            running.remove(item)

        began = clock()
        await transfers.side_by_side(work, range(60), 6)
        return len(widths), max(widths), round(clock() - began)

    assert run_virtual(main, limit_seconds=1000) == (60, 6, 12)
