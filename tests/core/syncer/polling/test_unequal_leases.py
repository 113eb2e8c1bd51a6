"""Nodes may have different lease timeouts."""

import asyncio
import json

import pytest
from tests.core.syncer.worlds import World, happened, train_until
from tests.simulator.virtual_time import run_virtual
from tests.simulator.world import train_together

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.core.exchange.layout import beat_key
from gradientmail.core.exchange.lease_book import LeaseBook
from gradientmail.events import LearnerLost


async def joined(timeout, others=1):
    """Node ``a`` has this timeout. The others are slower, and have the default."""
    world = World(DiLoCo(12, 2, overlap_steps=0, flush_on_close=True, quorum_size=others + 1))
    world.node("a", poll=1, lease_every=timeout / 2, lease_timeout=timeout)
    for number in range(others):
        world.node(f"b{number}", poll=1, step_seconds=3, lease_every=60, lease_timeout=120)
    for node in world.nodes:
        await node.join()
    return world


@pytest.mark.parametrize(("timeout", "others"), [(6, 1), (55, 1), (30, 4)])
@pytest.mark.one_case
def test_a_short_timeout_loses_no_learner_that_renews_less_often(timeout, others):
    async def life(node):
        await node.train(96)
        await node.close()

    async def main():
        world = await joined(timeout, others)
        await asyncio.gather(*map(life, world.nodes))
        assert not happened(world.nodes[0], LearnerLost)
        stored = (all_[0] for key, all_ in world.archive.ever.items() if key.startswith("rounds/"))
        steps = sum(part["steps"] for body in stored for part in json.loads(body)["participants"])
        assert steps == 96 * 2 * (others + 1)

    run_virtual(main, limit_seconds=2000)


def test_a_learner_that_renews_less_often_is_lost_after_two_of_its_intervals():
    async def main():
        quick, slow = (await joined(30)).nodes
        await asyncio.gather(quick.train(6), slow.train(6))
        await slow.kill()
        await train_until(quick, lambda: happened(quick, LearnerLost))
        assert 120 <= asyncio.get_running_loop().time() <= 140
        assert quick.shared_state.max_wait > 120
        await quick.close()

    run_virtual(main, limit_seconds=2000)


def test_a_lease_is_live_until_its_beat_is_read_and_for_an_hour_at_most():
    book = LeaseBook(30)
    keys = [beat_key("b", 1)]
    for now in range(0, 3620, 10):
        book.observe(keys, now)
        assert book.overdue() == ({"b": 1} if now == 40 else {})
        assert ("b" in book.live()) == (now <= 3600)
        if book.overdue():
            book.allow("b", 1, 1e300)


async def arrives(world, name, timeout):
    node = world.node(name, poll=1, lease_every=timeout / 2, lease_timeout=timeout)
    await node.join()
    return node


def others_live_for(node):
    return node.node.poller.roster.live - {node.settings.learner}


@pytest.mark.parametrize("name", ["base", "work"])
def test_each_of_many_leases_gets_its_own_timeout(name):
    async def main():
        world = World(DiLoCo(12, 2))
        await arrives(world, name, 1200)
        spots = [await arrives(world, f"spot{number}", 30) for number in range(20)]
        for spot in spots:
            await spot.kill()
        new = await arrives(world, "new", 30)
        await asyncio.sleep(45)
        assert others_live_for(new) == {name}

    run_virtual(main, limit_seconds=2000)


def test_a_lease_that_only_looks_left_over_is_extended_too():
    async def main():
        world = World(DiLoCo(12, 2))
        await train_together([world.node("first")], 12)
        await arrives(world, "compiling", 120)
        await asyncio.sleep(62)
        new = await arrives(world, "new", 10)
        await asyncio.sleep(30)
        assert others_live_for(new) == {"compiling"}

    run_virtual(main, limit_seconds=2000)
