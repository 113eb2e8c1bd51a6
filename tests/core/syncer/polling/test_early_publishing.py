"""A learner publishes at once when a round is about to close without it."""

import asyncio
import json
from dataclasses import replace

import pytest
from tests.core.syncer.worlds import World, drift
from tests.simulator.virtual_time import run_virtual

from gradientmail.algorithm.diloco import DiLoCo


@pytest.mark.parametrize("closer", ["a", "b"])
@pytest.mark.parametrize("gap", [10, 100, 2000])
@pytest.mark.one_case
def test_a_learner_that_became_slow_publishes_once_the_others_have(closer: str, gap: int) -> None:
    """Its round's due step was computed while it was fast, and the other learner now waits."""

    async def main() -> None:
        world = World(DiLoCo(sync_every=2 * gap, fragments=2, quorum_size=2))
        nodes = {
            "a": world.node("a", change=drift(0), step_seconds=1e-5),
            "b": world.node("b", change=drift(1), step_seconds=1.0 / gap),
        }
        for name in sorted(nodes, key=lambda name: name != closer):
            await nodes[name].join()
        await nodes["a"].train(4)
        await nodes["b"].train(gap)
        await nodes["b"].clock.sleep(1.0)
        nodes["a"].training = replace(nodes["a"].training, step_seconds=0.2)
        await nodes["a"].train(3)
        await nodes["b"].clock.sleep(0.5)
        snapshot = json.loads(world.archive.ever["snapshots/0000000000/a.json"][0])
        assert snapshot["local_step"] <= 6
        for node in nodes.values():
            await node.kill()

    run_virtual(main, limit_seconds=500)


@pytest.mark.parametrize("quorum", [3, 8])
@pytest.mark.parametrize("how", ["leaves", "is killed"])
@pytest.mark.one_case
def test_a_slow_learner_publishes_once_the_remaining_learners_have(how: str, quorum: int) -> None:
    """One of three learners has published. When a second leaves, that snapshot is enough."""

    async def main() -> None:
        world = World(DiLoCo(sync_every=2000, fragments=2, quorum_size=quorum))
        nodes = {
            "a": world.node("a", change=drift(0), step_seconds=0.001),
            "b": world.node("b", change=drift(1), step_seconds=1.0),
            "c": world.node("c", change=drift(2), step_seconds=1.0),
        }
        for node in nodes.values():
            await node.join()
        await nodes["a"].train(1000)
        training = asyncio.ensure_future(nodes["b"].train(60))
        await nodes["c"].clock.sleep(20.0)
        key = "snapshots/0000000000/b.json"
        assert key not in world.archive.ever
        await (nodes["c"].close() if how == "leaves" else nodes["c"].kill())
        await training
        steps = json.loads(world.archive.ever[key][0])["local_step"]
        assert 20 < steps < 45
        for name in "ab":
            await nodes[name].kill()

    run_virtual(main, limit_seconds=500)


@pytest.mark.parametrize("in_flight", [1, 2])
@pytest.mark.full_size
def test_a_slow_learner_publishes_an_awaited_round_as_soon_as_it_is_next(
    in_flight: int, sized
) -> None:
    """The commit on its way to a slow learner tells which round is next, before it is taken in."""

    async def main() -> None:
        algorithm = DiLoCo(sync_every=40, fragments=2, in_flight=in_flight, quorum_size=8)
        world = World(algorithm)
        nodes = {
            "quick": world.node("quick", change=drift(0), step_seconds=0.1),
            "slow": world.node("slow", change=drift(1), step_seconds=2.0),
        }
        for node in nodes.values():
            await node.join()
        steps = sized(40, 100)
        await asyncio.gather(nodes["quick"].train(20 * steps), nodes["slow"].train(steps))
        rounds = nodes["slow"].learner.rounds_seen + 1
        # One a step; with the next round told of a step late, one in two.
        assert 0.9 * steps <= rounds <= steps
        for node in nodes.values():
            await node.kill()

    run_virtual(main, limit_seconds=1000)


def test_quick_steps_are_not_hurried_for_less_than_a_poll() -> None:
    """On a busy machine, b's thread gets to each commit a moment after a has published again."""

    async def train(node, delay: float) -> None:
        for number in range(6):
            await node.train(5)
            while node.node.poller.next_round <= number:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            await asyncio.sleep(delay)

    async def main() -> None:
        nodes = [world.node(name, change=drift(0), step_seconds=1e-3, poll=0.5) for name in "ab"]
        for node in nodes:
            await node.join()
        await asyncio.gather(train(nodes[0], 0.0), train(nodes[1], 0.2))
        for node in nodes:
            await node.kill()

    world = World(DiLoCo(5, 1, in_flight=1, overlap_steps=1, quorum_size=2))
    run_virtual(main, limit_seconds=100)
    snapshots = [world.archive.ever[f"snapshots/{number:010}/b.json"][0] for number in range(6)]
    assert [json.loads(snapshot)["local_step"] for snapshot in snapshots] == [5, 10, 15, 20, 25, 30]
