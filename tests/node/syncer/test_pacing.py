"""A run keeps within a budget of requests, and yields to a store that asks for fewer."""

import asyncio
from bisect import bisect_left
from dataclasses import replace

import pytest
from tests.node.syncer.worlds import World, happened
from tests.simulator.store import Connection
from tests.simulator.virtual_time import run_virtual

from gradientmail.core.syncer.settings import QUICK_POLL
from gradientmail.events import LearnerLost, RoundSeen, StoreThrottled, StoreUnavailable
from gradientmail.features.options.diloco import DiLoCo
from gradientmail.mailbox.base import Throttled
from gradientmail.mailbox.wrapped import WrappedMailbox


class Bucket:
    """Notes the time of every request, and refuses those beyond ``limit`` in ten seconds."""

    def __init__(self, limit=None):
        self.limit = limit
        self.served = []
        self.refused = []

    def wrap(self, inner):
        bucket = self

        class Limited(WrappedMailbox):
            async def around(self, call, act):
                now = asyncio.get_running_loop().time()
                if bucket.limit and count_between(bucket.served, now - 10, now + 1) >= bucket.limit:
                    bucket.refused.append(now)
                    raise Throttled("the answer is 429")
                bucket.served.append(now)
                return await act()

        return Limited(inner)


def count_between(times, start, end):
    return bisect_left(times, end) - bisect_left(times, start)


def team_of(world, bucket, nodes, **settings):
    team = []
    for index in range(nodes):
        node = world.node(
            f"n{index}",
            poll=1.0,
            lease_every=60.0,
            lease_timeout=120.0,
            connection=Connection(0.015),
            wrap=bucket.wrap,
        )
        node.settings = replace(node.settings, quick_poll=QUICK_POLL, is_remote=True, **settings)
        team.append(node)
    return team


async def train(team, steps):
    await asyncio.gather(*(node.train(steps) for node in team))


@pytest.mark.parametrize(
    ("nodes", "options"), [(2, DiLoCo.auto()), (4, DiLoCo.auto()), (2, DiLoCo(4, 4))]
)
def test_no_minute_exceeds_the_budget_and_rounds_go_on_with_all_nodes(nodes, options):
    world = World(options)
    bucket = Bucket()
    team = team_of(world, bucket, nodes, max_requests_per_minute=200)

    async def main():
        for node in team:
            await node.join()
        joined = asyncio.get_running_loop().time()
        await train(team, 400)
        for node in team:
            await node.kill()
        return joined

    joined = run_virtual(main)
    minutes = [count_between(bucket.served, at, at + 60) for at in bucket.served if at > joined]
    rounds = happened(team[0], RoundSeen)
    print(max(minutes), len(rounds))
    assert 100 < max(minutes) <= 200
    assert len(rounds) >= 50 / nodes
    assert [len(seen.learners) for seen in rounds[-8:]] == [nodes] * 8
    assert not [lost for node in team for lost in happened(node, LearnerLost)]


def test_a_store_that_complains_gets_longer_periods_until_it_stops():
    world = World(DiLoCo.auto())
    bucket = Bucket()
    team = team_of(world, bucket, 2)

    async def rounds_in(steps):
        before = world.archive.rounds()
        await train(team, steps)
        return (world.archive.rounds() - before) / steps

    async def main():
        for node in team:
            await node.join()
        await train(team, 10)
        free = await rounds_in(20)
        bucket.limit = len(bucket.served) // 3 // 2  # half of what the nodes have asked for
        await train(team, 60)
        refused = len(bucket.refused)
        limited = await rounds_in(60)
        refused = len(bucket.refused) - refused
        bucket.limit = None
        await asyncio.sleep(900)
        await train(team, 60)
        recovered = await rounds_in(20)
        for node in team:
            await node.kill()
        return free, limited, refused, recovered

    free, limited, refused, recovered = run_virtual(main)
    print(free, limited, refused, recovered)
    assert free / 8 < limited < free / 2
    assert refused == 0
    assert recovered > 1.5 * limited
    assert [len(happened(node, StoreThrottled)) for node in team] == [1, 1]
    assert len(happened(team[0], StoreUnavailable)) < len(bucket.refused) / 4
