"""A run keeps within a budget of requests, and yields to a store that asks for fewer."""

import asyncio
from bisect import bisect_left
from dataclasses import replace

import pytest
from tests.core.syncer.worlds import World, happened
from tests.simulator.quotas import Account
from tests.simulator.store import Connection
from tests.simulator.virtual_time import run_virtual

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.core.syncer.settings import QUICK_POLL
from gradientmail.events import LearnerLost, QuotaFound, RoundSeen, StoreThrottled, StoreUnavailable
from gradientmail.features.diagnostics.curves import period_limit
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


def share_job(account, nodes, steps, **settings):
    """Return the nodes, and the virtual seconds of the longest joining and closing."""
    world = World(DiLoCo.auto(total_samples=8 * steps, fragments=3, in_flight=1))
    team = team_of(world, account, nodes, **settings)

    async def live(node):
        now = asyncio.get_running_loop().time
        await node.join()
        joining = now()
        while not node.learner.run_state().stopping:
            last_step = now()
            await node.train(1)
        await node.close()
        return joining, now() - last_step

    async def main():
        return await asyncio.gather(*map(live, team))

    joining, closing = map(max, zip(*run_virtual(main), strict=True))
    return team, joining, closing


@pytest.mark.parametrize(
    ("has_headers", "reads"),
    [(True, "apart"), (False, "apart"), pytest.param(True, "free", marks=pytest.mark.full_size)],
)
def test_four_nodes_live_within_a_free_accounts_quota_by_default(has_headers, reads, sized):
    account = Account(has_headers=has_headers, reads=reads)
    team, joining, closing = share_job(account, nodes=4, steps=sized(1300, 4000))
    rounds = happened(team[0], RoundSeen)
    print(account.used, len(rounds), joining, closing)
    assert account.refused == 0
    assert account.used[False, 0] > 600
    assert max(joining, closing) < 10
    assert {len(seen.learners) for seen in rounds[3:-3]} == {4}
    assert period_limit(team[0].shared_state.job.records[0]).startswith("the quota of requests")
    assert happened(team[0], QuotaFound) == [QuotaFound(requests=1000, seconds=300)]


@pytest.mark.parametrize(("reads", "used_before"), [("apart", 600), ("as calls", 0)])
def test_the_stores_own_count_covers_what_the_nodes_cannot_know(reads, used_before):
    account = Account(reads=reads)
    account.used[False, 0] = used_before
    team, joining, _ = share_job(account, nodes=4, steps=1300)
    rounds = happened(team[0], RoundSeen)
    print(account.used, len(rounds))
    assert (account.refused, joining < 10) == (0, True)
    assert len(rounds) >= 8
    assert not [lost for node in team for lost in happened(node, LearnerLost)]


def test_a_given_budget_replaces_the_stores_and_lets_the_nodes_join_at_once():
    account = Account()
    team, joining, _ = share_job(account, nodes=2, steps=600, max_requests_per_minute=200)
    assert joining < 2
    assert account.used[False, 0] + account.used[True, 0] <= 5 * 200
    assert happened(team[0], QuotaFound) == []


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
