"""A round waits for every node that joined before it opened."""

import asyncio

import pytest
from tests.node.history import check_history
from tests.node.worlds import World, train_until

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.mailbox.wrapped import WrappedMailbox
from gradientmail.testing.virtual_time import run_virtual

USUAL = {"poll": 0.5, "lease_every": 38.0, "lease_timeout": 120.0}


@pytest.mark.parametrize("options", [{}, {"overlap_steps": 0, "flush_on_close": True}])
@pytest.mark.parametrize("delay", range(37, 49))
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
