"""Nodes may have different lease timeouts."""

import asyncio
import json

import pytest
from tests.node.worlds import World, happened, train_until

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.events import LearnerLost
from gradientmail.exchange.layout import beat_key
from gradientmail.exchange.lease_book import LeaseBook
from gradientmail.mailbox.wrapped import WrappedMailbox
from gradientmail.testing.virtual_time import VirtualClock, run_virtual
from gradientmail.testing.world import train_together


async def joined(timeout, others=1):
    """Node ``a`` has this timeout. The others are slower, and have the default."""
    world = World(DiLoCo(12, 2, overlap_steps=0, flush_on_close=True, quorum_size=others + 1))
    world.node("a", poll=1, lease_every=timeout / 2, lease_timeout=timeout)
    for number in range(others):
        world.node(f"b{number}", poll=1, step_seconds=3, lease_every=60, lease_timeout=120)
    for node in world.nodes:
        await node.join()
    return world


@pytest.mark.parametrize(("timeout", "others"), [(6, 1), (30, 1), (55, 1), (60, 1), (30, 14)])
def test_a_short_timeout_loses_no_learner_that_renews_less_often(timeout, others):
    async def life(node):
        await node.train(96)
        await node.close()

    async def main():
        world = await joined(timeout, others)
        await asyncio.gather(*map(life, world.nodes))
        assert not happened(world.nodes[0], LearnerLost)
        stored = (all_[0] for key, all_ in world.archive.ever.items() if key.startswith("rounds/"))
        steps = sum(part["steps"] for one in stored for part in json.loads(one)["participants"])
        assert steps == 96 * 2 * (others + 1)

    run_virtual(main, limit_seconds=2000)


def test_such_a_learner_is_lost_after_two_of_its_own_intervals():
    async def main():
        quick, slow = (await joined(30)).nodes
        await asyncio.gather(quick.train(6), slow.train(6))
        await slow.kill()
        await train_until(quick, lambda: happened(quick, LearnerLost))
        assert 120 <= asyncio.get_running_loop().time() <= 140
        assert quick.node.patience() > 120
        await quick.close()

    run_virtual(main, limit_seconds=2000)


def test_a_beat_is_extended_once_and_to_an_hour_at_most():
    book, learners = LeaseBook(30), frozenset("b")
    book.observe([beat_key("b", 1)], 0)
    assert book.lapsed(learners, 31) == {"b": 1}
    for _ in range(2):
        book.allow("b", 1, 1e300)
    assert (book.live(3600), book.live(3601), book.lapsed(learners, 3601)) == ({"b"}, set(), {})


async def arrives(world, name, timeout):
    node = world.node(name, poll=1, lease_every=timeout / 2, lease_timeout=timeout)
    await node.join()
    return node


def others_live_for(node):
    return node.node.watch.roster.live - {node.settings.learner}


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


@pytest.mark.parametrize(("dead_for", "waited"), [(86400, 30), (1000, 200)])
def test_a_lease_from_before_joining_is_extended_only_by_the_time_it_has_left(dead_for, waited):
    async def main():
        world = World(DiLoCo(12, 2))
        await (await arrives(world, "old", 1200)).kill()
        await asyncio.sleep(dead_for)
        new = await arrives(world, "new", 30)
        await asyncio.sleep(waited - 10)
        assert others_live_for(new) == {"old"}
        await asyncio.sleep(20)
        assert not others_live_for(new)

    run_virtual(main, limit_seconds=10**5)


def test_a_wrong_date_does_not_shorten_a_lease_that_was_seen_to_change():
    async def main():
        world, clock = World(DiLoCo(12, 2)), VirtualClock()
        quick, clock.wall = await arrives(world, "a", 30), lambda: 1.0
        await world.node("b", lease_every=60, lease_timeout=120, clock=clock).join()
        await asyncio.sleep(300)
        assert not happened(quick, LearnerLost)

    run_virtual(main, limit_seconds=2000)


@pytest.mark.parametrize(("how", "later"), [("close", 20), ("kill", 300)])
def test_close_does_not_wait_longer_for_a_learner_that_is_gone(how, later):
    async def main():
        quick, slow = (await joined(30)).nodes
        await asyncio.sleep(50)
        await getattr(slow, how)()
        await asyncio.sleep(later)
        assert quick.node.patience() == 30 + 30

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


def test_beats_that_cannot_be_read_cost_a_bounded_time_and_number_of_requests():
    asked = []

    class Hanging(WrappedMailbox):
        async def around(self, call, proceed):
            if call.operation == "get" and call.key.startswith("leases/dead"):
                asked.append(call.key)
                await asyncio.Event().wait()
            return await proceed()

    async def main():
        world = World(DiLoCo(12, 2))
        await train_together([world.node("first")], 12)
        for number in range(300):
            await world.archive.put_if_absent(beat_key(f"dead{number}", 5), b"{}")
        await (new := world.node("new", wrap=Hanging)).join()
        await asyncio.sleep(30)
        assert (others_live_for(new), len(asked)) == (set(), 32)

    run_virtual(main, limit_seconds=2000)
