"""A node's last steps are merged, although a signal leaves it less time than a round takes."""

import asyncio
import signal

import pytest
from tests.core.syncer.worlds import World, happened
from tests.simulator.virtual_time import run_virtual

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.events import RoundCommitted, RoundSeen, SnapshotPublished


async def after(rounds):
    """The closer and the follower of a run whose rounds take a minute, just after a commit."""
    world = World(DiLoCo(sync_every=60, fragments=4, flush_on_close=True))
    options = {"step_seconds": 4.0, "poll": 1.0, "lease_every": 60.0, "lease_timeout": 120.0}
    team = [world.node(name, **options) for name in "ab"]
    for node in team:
        await node.join()
    await asyncio.gather(*(node.train(15 * rounds + 1) for node in team))
    return sorted(team, key=lambda node: not happened(node, RoundCommitted))


def test_the_final_snapshots_of_a_follower_are_merged_after_it_has_gone():
    async def main():
        closer, follower = await after(4)
        follower.life.note_stop_signal(signal.SIGTERM)
        await asyncio.gather(follower.close(), closer.train(65))
        await closer.kill()
        return closer, follower

    closer, follower = run_virtual(main)
    finals = [event.round for event in happened(follower, SnapshotPublished) if event.final]
    learners = {seen.round: seen.learners for seen in happened(closer, RoundSeen)}
    assert [sorted(learners[number]) for number in finals] == [["a", "b"]] * 4


@pytest.mark.parametrize("rounds", [4, 5, 6])  # the leases are listed in every third round
def test_a_follower_that_leaves_after_the_closer_merges_its_own_final_snapshots(rounds):
    async def main():
        closer, follower = await after(rounds)
        training = asyncio.ensure_future(follower.train(100))
        await closer.close()
        await asyncio.sleep(10)
        training.cancel()
        follower.life.note_stop_signal(signal.SIGTERM)
        return await follower.close()

    assert run_virtual(main) == ()


def test_a_follower_that_leaves_need_not_wait_for_the_closers_next_snapshot():
    async def main():
        closer, follower = await after(4)
        training = asyncio.ensure_future(closer.train(65))
        now = asyncio.get_running_loop().time
        began = now()
        missed = await follower.close()
        training.cancel()
        await closer.kill()
        return missed, now() - began

    missed, seconds = run_virtual(main)
    assert missed == ()
    assert seconds < 45
