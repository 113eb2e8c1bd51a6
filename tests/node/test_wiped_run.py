"""A user deletes a run and creates another in its place, while one of its nodes still lives."""

import asyncio

import pytest
from tests.node.worlds import World

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.errors import ProtocolError
from gradientmail.testing.virtual_time import run_virtual


async def wipe(world) -> None:
    await world.archive.delete(await world.archive.list(""))


@pytest.mark.parametrize("pause", [0, 200], ids=["trains on at once", "after some renewals"])
@pytest.mark.parametrize("late", [0, 200], ids=["created at once", "created later"])
def test_the_old_nodes_stop_and_leave_the_new_run_alone(pause, late) -> None:
    async def main() -> None:
        world = World(DiLoCo(sync_every=4, fragments=2))
        olds, new = [world.node("closer"), world.node("follower")], world.node("new")
        for old in olds:
            await old.join()
        await asyncio.gather(*(old.train(20) for old in olds))
        await asyncio.sleep(5)
        await wipe(world)
        await asyncio.sleep(late)
        await new.join()
        await asyncio.sleep(pause)
        errors = await asyncio.gather(*(old.train(200) for old in olds), return_exceptions=True)
        assert [type(error) for error in errors] == [ProtocolError] * 2
        assert "another run" in str(errors[0])
        await asyncio.sleep(5)
        assert [*await world.archive.list("rounds/"), *await world.archive.list("snapshots/")] == []
        await asyncio.gather(*(old.kill() for old in olds))
        await new.train(8)
        await new.close()

    run_virtual(main, limit_seconds=5000)


def test_a_node_whose_run_is_merely_gone_trains_on() -> None:
    async def main() -> None:
        world = World(DiLoCo(sync_every=4, fragments=2))
        node = world.node("a")
        await node.join()
        await node.train(20)
        await asyncio.sleep(5)
        await wipe(world)
        await node.train(200)
        assert node.learner.rounds_seen > 50
        await node.close()

    run_virtual(main, limit_seconds=5000)
