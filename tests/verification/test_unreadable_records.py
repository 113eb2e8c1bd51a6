"""The store itself cannot read a record, as after bit rot on its disk."""

import asyncio
import errno
from random import Random

import pytest
from tests.verification.long_runs import long_run

import gradientmail as gm
from gradientmail.commands.verify import check
from gradientmail.exchange import layout
from gradientmail.mailbox.filesystem.os_errors import translate
from gradientmail.mailbox.retrying import RetryingMailbox
from gradientmail.operations.report import read_report
from gradientmail.operations.status import read_status
from gradientmail.operations.stop import stop
from gradientmail.run import read_run
from gradientmail.testing.virtual_time import VirtualClock, run_virtual
from gradientmail.verification import verify
from gradientmail.verification.reading import FrozenMailbox, reading_exchange, sound_round
from gradientmail.watching.progress import Progress


class Rotten(FrozenMailbox):
    def __init__(self, *rounds, times=10**9, spreads=False, older=40):
        objects = long_run(older)
        super().__init__(objects)
        self.newest = max(filter(None, map(layout.parse_round_key, objects)))
        self.bad = {layout.round_key(one % (self.newest + 1)) for one in rounds}
        self.times, self.spreads, self.failures, self.listings = times, spreads, 0, 0

    async def get(self, key):
        if (key in self.bad or (self.spreads and self.failures)) and self.failures < self.times:
            self.failures += 1
            raise translate(OSError(errno.EIO, ""), "reading", key)
        return await super().get(key)

    async def list(self, prefix, *, after=""):
        self.listings += 1
        return await super().list(prefix, after=after)


def newest_found(store):
    async def main():
        box = RetryingMailbox(store, clock=VirtualClock(), random=Random(1))
        progress = Progress(reading_exchange(box), 2)
        await asyncio.wait_for(progress.catch_up(), 3600)
        return progress.latest.round

    return run_virtual(main)


@pytest.mark.parametrize("rounds", [[0], [14], range(50)])
def test_an_old_record_does_not_hold_up_the_search(rounds):
    store = Rotten(*rounds)
    assert newest_found(store) == store.newest
    assert store.failures == 3


def test_one_failure_costs_no_listing():
    store = Rotten(0, times=1)
    assert (newest_found(store), store.listings) == (store.newest, 0)


@pytest.mark.parametrize("number", [-1, -2])
def test_a_needed_record_is_waited_for(number):
    store = Rotten(number, times=20)
    assert (newest_found(store), store.failures) == (store.newest, 20)


def test_verify_names_all_such_records():
    found = asyncio.run(verify(Rotten(3, 9))).violations
    assert [one.key for one in found] == [layout.round_key(3), layout.round_key(9)]


def test_verify_takes_no_outage_for_damage():
    with pytest.raises(gm.MailboxUnavailable):
        asyncio.run(verify(Rotten(3, spreads=True)))


def test_the_report_plots_the_rest():
    exchange = reading_exchange(Rotten(3))
    run = read_run(asyncio.run(exchange.manifest()))
    assert "1 record missing or damaged" in asyncio.run(read_report(exchange, run, "", max))


def test_status_shows_the_rest():
    assert asyncio.run(read_status(reading_exchange(Rotten(0, 50)), 0)).damaged == (50,)


def test_a_stop_that_was_written_is_no_failure():
    class Writable(Rotten):
        async def put_if_absent(self, key, data):
            self._objects[key] = data

    store = Writable(0, spreads=True)
    exchange = reading_exchange(store)
    run = read_run(asyncio.run(exchange.manifest()))
    assert asyncio.run(stop(exchange, run, at_round=99)) == "the learners end after round 99"
    assert layout.stop_key("round", 99) in store._objects


@pytest.mark.parametrize("apart", [10, 70])
def test_verify_waits_for_many_such_records_together(apart):
    async def main():
        clock, options = VirtualClock(), {"retries": 3, "while_others_succeed": True}
        began = clock.now()
        report = await verify(RetryingMailbox(store, clock=clock, random=Random(1), **options))
        return len(report.violations), clock.now() - began

    store = Rotten(*range(0, 630, apart), older=700)
    count, virtual_seconds = run_virtual(main)
    assert count == 630 // apart
    assert virtual_seconds < 22


def test_an_outage_that_has_just_ended_is_no_damage():
    assert asyncio.run(sound_round(reading_exchange(Rotten(50, times=1)), 50)).round == 50


@pytest.mark.parametrize("times", [1, 2])
def test_the_payloads_of_a_record_that_comes_back_are_checked(times):
    store = Rotten(-2, times=times)
    key = asyncio.run(store.list(f"blobs/rounds/{store.newest - 1:010d}/"))[0]
    store._objects[key] = b"cut"
    assert [one.key for one in asyncio.run(check(store, None, pause=0)).violations] == [key]


def test_status_shows_a_learner_whose_lease_is_unreadable():
    store, key = Rotten(), layout.beat_key("rotten", 1)
    store._objects[key], store.bad = b"{}", {key}
    learners = asyncio.run(read_status(reading_exchange(store), 0)).learners
    assert [one.state for one in learners if one.learner == "rotten"] == ["unknown"]
