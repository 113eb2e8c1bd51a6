"""Commands that read many records, on a store that limits the rate of requests."""

import asyncio

import pytest
from tests.verification.long_runs import long_run

from gradientmail.errors import MailboxUnavailable
from gradientmail.mailbox import urls
from gradientmail.mailbox.download import Download, current_download, downloading
from gradientmail.mailbox.urls import open_to_read
from gradientmail.mailbox.wrapped import Call, WrappedMailbox
from gradientmail.operations.report import read_report
from gradientmail.run import read_run
from gradientmail.testing.virtual_time import VirtualClock, run_virtual
from gradientmail.verification import verify
from gradientmail.verification.reading import AT_ONCE, FrozenMailbox, reading_exchange

ROUNDS, RATE, SEED = 600, 20, 3


class Throttled(WrappedMailbox):
    """Serves ``RATE`` calls in each second, except those for which ``fails`` holds."""

    def __init__(self, objects, fails):
        super().__init__(FrozenMailbox(objects))
        self.fails, self.calls, self.served = fails, 0, []

    async def around(self, call, act):
        await asyncio.sleep(0.01)
        now = asyncio.get_running_loop().time()
        self.calls += 1
        if self.served[-RATE:].count(int(now)) == RATE or self.fails(call, now):
            raise MailboxUnavailable("503 SlowDown")
        self.served.append(int(now))
        return await act()


@pytest.fixture(scope="module")
def objects():
    return long_run(ROUNDS)


@pytest.fixture
def opened(objects, monkeypatch):
    print("seed", SEED)
    random = urls.Random(SEED)
    monkeypatch.setattr(urls, "Random", lambda: random)
    monkeypatch.setattr(urls, "MonotonicClock", VirtualClock)

    def open_store(fails=lambda *_: False):
        store = Throttled(objects, fails)
        monkeypatch.setattr(urls, "open_mailbox", lambda *_, **__: store)
        return urls.open_to_read("memory://throttled", at_once=AT_ONCE)

    return open_store


async def report(mailbox):
    exchange = reading_exchange(mailbox)
    return await read_report(exchange, read_run(await exchange.manifest()), "", lambda *_: None)


@pytest.mark.parametrize("command", [verify, report])
def test_it_slows_down_and_finishes(opened, command):
    mailbox = opened()
    run_virtual(lambda: command(mailbox), limit_seconds=3 * ROUNDS / RATE)
    assert ROUNDS < len(mailbox.inner.served) > mailbox.inner.calls / 3


@pytest.mark.parametrize(
    ("fails", "seconds"),
    [
        (lambda _, __: True, 4),
        (lambda _, now: now > 10, 30),
        (lambda call, _: call.key == "rounds/0000000005.json", 30 + ROUNDS / RATE),  # reads on
    ],
    ids=["down", "down after 10 s", "one key"],
)
def test_it_gives_up_when_nothing_succeeds(opened, fails, seconds):
    with pytest.raises(MailboxUnavailable):
        run_virtual(lambda: verify(opened(fails)), limit_seconds=seconds)


def test_a_download_is_retried_while_its_parts_arrive():
    async def main():
        tries = iter(range(10))

        async def act():
            if (part := next(tries, None)) is None:
                return b"whole"
            current_download().parts[part] = 1
            raise MailboxUnavailable("SlowDown")

        box = open_to_read("memory://parts", at_once=1)
        box._clock = VirtualClock()
        with downloading(Download()):
            return await box.around(Call("get", ("a",)), act)

    assert run_virtual(main, limit_seconds=100) == b"whole"


def test_many_records_at_once_do_not_mean_as_many_ranges():
    box = open_to_read("s3://bucket/run?endpoint=http://127.0.0.1:9", at_once=64)
    assert box.inner._here().lanes.bulk_width == 6
