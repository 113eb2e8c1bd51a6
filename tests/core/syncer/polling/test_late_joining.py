"""A late node is waited for in later rounds, and is not blamed for earlier ones."""

import asyncio

import pytest
from tests.core.syncer.history import check_history
from tests.core.syncer.worlds import World, happened, train_until
from tests.simulator.virtual_time import run_virtual

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.events import LearnerMissing
from gradientmail.mailbox.wrapped import WrappedMailbox

USUAL = {"poll": 0.5, "lease_every": 38.0, "lease_timeout": 120.0}


@pytest.mark.parametrize("options", [{}, {"overlap_steps": 0, "flush_on_close": True}])
@pytest.mark.parametrize("delay", range(37, 49))
@pytest.mark.one_case
def test_a_late_node_misses_only_the_open_round(delay, options):
    world = World(DiLoCo(24, 2, **options))

    async def live(name, step_seconds, wait):
        node = world.node(name, step_seconds=step_seconds, **USUAL)
        await asyncio.sleep(wait)
        await node.join()
        opened = world.archive.rounds()
        await train_until(node, lambda: node.learner.rounds_seen >= 14)
        return node, opened

    async def main():
        (a, _), (b, opened) = await asyncio.gather(live("a", 0.5, 0), live("b", 0.7, delay + 0.1))
        await asyncio.gather(a.kill(), b.kill())
        return opened

    opened = run_virtual(main, limit_seconds=1000)
    rounds = check_history(world.archive)[opened + 1 : opened + 4]
    assert [len(record["participants"]) for record in rounds] == [2, 2, 2]


def test_a_slow_listing_of_leases_does_not_hold_up_rounds():
    class SlowLeases(WrappedMailbox):
        async def around(self, call, act):
            if call.operation == "list" and call.key == "leases/":
                await asyncio.sleep(2)
            return await act()

    world = World(DiLoCo(24, 2))

    async def main():
        node = world.node("a", step_seconds=0.5, wrap=SlowLeases, **USUAL)
        await node.join()
        await train_until(node, lambda: world.archive.rounds() >= 14)
        await node.kill()

    run_virtual(main, limit_seconds=1000)
    assert [record["grace_seconds"] for record in check_history(world.archive)[6:14]] == [0] * 8


@pytest.mark.parametrize("trains", [True, False])
@pytest.mark.full_size
def test_rounds_during_the_first_download_are_neither_missed_nor_timed(trains, monkeypatch):
    monkeypatch.setattr("gradientmail.features.diagnostics.attendance.PAUSE_SECONDS", 0)
    delay = [20]

    class SlowDownload(WrappedMailbox):
        async def around(self, call, act):
            result = await act()
            await asyncio.sleep(delay[0] if call.key.startswith("blobs/") else 0.01)
            return result

    world = World(DiLoCo(48, 4))

    async def main():
        a = world.node("a", step_seconds=0.5, **USUAL)
        await a.join()
        training = asyncio.ensure_future(a.train(500))
        await asyncio.sleep(60)
        b = world.node("b", step_seconds=0.5, wrap=SlowDownload, **USUAL)
        await b.join()
        delay[0] = 0
        opened = world.archive.rounds()
        await (b.train(50) if trains else asyncio.sleep(35))
        warnings = happened(b, LearnerMissing)
        seconds = b.node.poller._commit_times.length
        await b.kill()
        await training
        await a.kill()
        return opened, warnings, seconds

    opened, warnings, seconds = run_virtual(main, limit_seconds=1000)
    assert [w.rounds[-1] + 1 - w.missed for w in warnings[:1]] == ([] if trains else [opened])
    assert seconds == pytest.approx(6 if trains else 7.5, rel=0.15)  # a waits ever longer for b
