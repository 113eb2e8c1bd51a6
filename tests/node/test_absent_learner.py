"""While one learner evaluates, the rounds have all the others."""

import asyncio

import pytest
from tests.node.history import check_history
from tests.node.worlds import World

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.testing.virtual_time import run_virtual
from gradientmail.watching.watch import Watch


@pytest.mark.parametrize("polls", [True, False], ids=["polls find it", "only the last look"])
@pytest.mark.parametrize(("absent", "healthy"), ["bc", "cb"])
def test_the_closer_finds_the_healthy_learners_snapshot(absent, healthy, polls, monkeypatch):
    unused = "look_for_missing" if polls else "_poll_as_closer"
    monkeypatch.setattr(Watch, unused, lambda *_: asyncio.sleep(0))

    async def main():
        world = World(DiLoCo(24, 4))
        nodes = {name: world.node(name, step_seconds=1.0, poll=1.0) for name in "abc"}
        for node in nodes.values():
            await node.join()

        async def train(name):
            await asyncio.sleep(0.85 * (name != "a"))
            await nodes[name].train(30 if name == absent else 140)

        await asyncio.gather(*map(train, nodes))
        await asyncio.gather(*(node.close() for node in nodes.values()))
        return [{p["learner"] for p in one["participants"]} for one in check_history(world.archive)]

    assert run_virtual(main, limit_seconds=2000)[6:20] == [{"a", healthy}] * 14
