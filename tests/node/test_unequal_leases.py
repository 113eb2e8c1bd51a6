"""Nodes may have different lease timeouts."""

import asyncio
import json

import pytest
from tests.node.worlds import World, happened, train_until

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.events import LearnerLost
from gradientmail.exchange.layout import beat_key
from gradientmail.exchange.lease_book import LeaseBook
from gradientmail.testing.virtual_time import run_virtual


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
