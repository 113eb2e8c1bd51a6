"""Reading a run that is long or live, from a store that is throttled or cannot read an object."""

import asyncio
import contextlib
from random import Random

import pytest
from tests.core.exchange.wire import recorded
from tests.simulator.virtual_time import VirtualClock, run_virtual
from tests.verification.long_runs import long_run

import gradientmail as gm
from gradientmail.backend import NumpyBackend
from gradientmail.commands.base import find_run
from gradientmail.commands.runs.history import read_history
from gradientmail.commands.runs.state import read_status
from gradientmail.commands.verify import check
from gradientmail.core.exchange import layout
from gradientmail.core.syncer.polling.commit_log import CommitLog
from gradientmail.mailbox.base import Unreadable
from gradientmail.mailbox.retrying import RetryingMailbox
from gradientmail.node.records import ExtendedExchange
from gradientmail.verification import verify
from gradientmail.verification.reading import AT_ONCE, FrozenMailbox

NEWEST = 59


class Store(FrozenMailbox):
    """A run of 60 rounds. ``on_get(key)`` may raise, or change the objects."""

    def __init__(self, on_get=lambda key: None, older=40):
        self.objects = long_run(older)
        self.on_get = on_get
        self.read = []
        self.unlisted = set()
        self.running = 0
        self.most_running = 0
        super().__init__(self.objects)

    async def get(self, key):
        self.running += 1
        self.most_running = max(self.most_running, self.running)
        await asyncio.sleep(0)
        self.running -= 1
        self.read.append(key)
        self.on_get(key)
        return await super().get(key)

    async def list(self, prefix, *, after=""):
        return [key for key in await super().list(prefix, after=after) if key not in self.unlisted]


async def history_of(mailbox):
    exchange = ExtendedExchange(mailbox)
    return await read_history(exchange, await find_run(exchange, ""), "")


def rotten(*keys, times=10**6):
    """An ``on_get`` for a disk that cannot read these objects. Numbers stand for records."""
    bad = {layout.round_key(x) if isinstance(x, int) else x for x in keys}
    turns = iter(range(times))

    def fail(key):
        if key in bad and next(turns, None) is not None:
            raise Unreadable(f"{key}: Input/output error")

    return fail


def retrying(store, **options):
    return RetryingMailbox(store, clock=VirtualClock(), random=Random(1), **options)


def wrong(report):
    return [violation.key for violation in report.violations]


@pytest.mark.full_size
def test_old_records_are_read_together_or_left_out():
    store = Store(older=300)
    told = []
    store.objects[layout.round_key(100)] = b"{"
    whole = asyncio.run(verify(store))
    assert (whole.rounds, wrong(whole)) == (320, [layout.round_key(100)])
    assert store.most_running == AT_ONCE
    part = asyncio.run(verify(store, since=290, on_progress=lambda *counts: told.append(counts)))
    assert (part.holds, part.rounds, part.since) == (True, 30, 290)
    assert told == [(read, 30) for read in range(1, 31)]
    assert asyncio.run(verify(store, since=10**9)).rounds == 4  # two versions of each fragment


def test_progress_counts_the_payloads_too():
    objects = recorded("f32-default", "**/*.*")
    told = []
    report = asyncio.run(verify(objects, swept=False, on_payload=lambda *x: told.append(x)))
    assert told == [(read, report.payloads) for read in range(report.payloads)]


def test_every_missing_record_is_reported():
    store = Store()
    for number in (*range(1, 11), 20, 22):
        del store.objects[layout.round_key(number)]
    assert wrong(asyncio.run(verify(store))) == [layout.round_key(x) for x in (1, 20, 22)]


def test_records_that_a_slow_listing_has_missed_are_not_missing():
    store = Store()
    del store.objects[layout.round_key(2)]
    store.unlisted = {layout.round_key(number) for number in (55, 57, 58)}
    assert wrong(asyncio.run(verify(store))) == [layout.round_key(2)]
    assert asyncio.run(history_of(store)).lost == 1


@pytest.mark.parametrize(("at", "consistent"), [("blobs/", 0), (layout.round_key(0), 2)])
def test_a_live_run_holds_and_its_new_rounds_are_not_followed(at, consistent):
    """The newest commits are checked before the old records, or a live run would sweep them."""
    later = long_run(1000)

    def go_on(key):
        if key.startswith(at) and len(store.objects) < len(later):
            store.objects.clear()
            store.objects.update(later)

    report = asyncio.run(verify(store := Store(go_on, older=0), backend=NumpyBackend()))
    assert (wrong(report), report.consistent) == ([], consistent)
    assert len(store.read) < 150


@pytest.mark.parametrize("command", [verify, history_of])
@pytest.mark.parametrize("down_from", [None, 2])
def test_a_command_slows_down_for_a_throttled_store_and_gives_up_on_a_dead_one(command, down_from):
    served = []

    def twenty_a_second(_):
        now = int(asyncio.get_running_loop().time())
        if served.count(now) == 20 or (down_from and now >= down_from):
            raise gm.MailboxUnavailable("503 SlowDown")
        served.append(now)

    box = retrying(Store(twenty_a_second, older=200), retries=3)
    with pytest.raises(gm.MailboxUnavailable) if down_from else contextlib.nullcontext():
        run_virtual(lambda: command(box), limit_seconds=60)


def test_the_commands_name_unreadable_objects_and_show_the_rest():
    async def main():
        exchange = ExtendedExchange(store)
        status = await read_status(exchange, await find_run(exchange, ""), 0)
        return await verify(store), await history_of(store), status

    beat = layout.beat_key("rotten", 1)
    store = Store(rotten(3, 50, beat))
    store.objects[beat] = b"{}"
    report, history, status = asyncio.run(main())
    assert wrong(report) == [layout.round_key(3), layout.round_key(50)]
    assert (len(history.records), history.lost) == (58, 2)
    assert (status.damaged, status.learners[-1].state) == ((50,), "unknown")


def test_an_outage_is_not_taken_for_damage():
    def down_from_round_3(key):
        if layout.round_key(3) in store.read:
            raise Unreadable(key)

    with pytest.raises(gm.MailboxUnavailable):
        asyncio.run(verify(store := Store(down_from_round_3)))
    assert asyncio.run(verify(Store(rotten(3, times=1)))).holds


@pytest.mark.parametrize("times", [1, 2])
def test_the_payloads_of_a_record_that_comes_back_are_checked(times):
    store = Store(rotten(NEWEST - 1, times=times))
    key = min(key for key in store.objects if key.startswith(layout.blobs_round_prefix(NEWEST - 1)))
    store.objects[key] = b"cut"
    assert wrong(asyncio.run(check(store, None, pause=0))) == [key]


@pytest.mark.parametrize("on_get", [rotten(*range(50)), rotten(NEWEST, NEWEST - 1, times=20)])
def test_joining_skips_unreadable_old_records_and_waits_for_needed_ones(on_get):
    progress = CommitLog(ExtendedExchange(retrying(Store(on_get))), 2)
    run_virtual(progress.catch_up, limit_seconds=3600)
    assert progress.latest.round == NEWEST
