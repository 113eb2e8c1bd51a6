"""The beginning of a run, in which rounds come more often, with ``sync_warmup``."""

import asyncio
from dataclasses import replace
from itertools import pairwise

import pytest
from tests.core.syncer.history import check_history
from tests.core.syncer.worlds import World, drift
from tests.simulator.store import Connection
from tests.simulator.virtual_time import run_virtual
from tests.simulator.world import SimulatedNode

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.verification import verify

LINK = Connection(0.05)


async def whole_life(node: SimulatedNode, steps: int) -> None:
    await node.join()
    await node.train(steps)
    await node.close()


@pytest.mark.full_size
def test_rounds_come_often_at_first_and_then_evenly() -> None:
    """Three learners are in nearly all of them."""

    async def main() -> None:
        world = World(DiLoCo(sync_every=60, fragments=2, sync_warmup=10))
        nodes = [
            world.node(f"n{i}", connection=LINK, change=drift(i), step_seconds=1.0 + i / 50)
            for i in range(3)
        ]
        await asyncio.gather(*(whole_life(node, 1200) for node in nodes))
        found = check_history(world.archive)
        at = [record["participants"][0]["local_step"] for record in found]
        gaps = [later - sooner for sooner, later in pairwise(at)]
        assert max(gaps[:12]) <= 8, gaps
        assert all(28 <= gap <= 32 for gap in gaps[-15:-3]), gaps
        assert 1.3 * 1200 / 30 < len(found) < 3.5 * 1200 / 30
        whole = sum(len(record["participants"]) == 3 for record in found)
        assert whole >= 0.9 * len(found)
        assert (await verify(world.archive)).holds

    run_virtual(main, limit_seconds=6000)


@pytest.mark.parametrize("slower", [3, 10])
@pytest.mark.full_size
def test_a_slow_learner_is_in_rounds_from_the_first_on(slower: int) -> None:
    async def main() -> None:
        world = World(DiLoCo(sync_every=60, fragments=2, sync_warmup=10))
        fast = world.node("fast", connection=LINK)
        slow = world.node("slow", step_seconds=float(slower), connection=LINK)
        await asyncio.gather(whole_life(fast, 900), whole_life(slow, 900 // slower))
        found = check_history(world.archive)
        for part in (found[: len(found) // 3], found[len(found) // 3 :]):
            rows = [row for record in part for row in record["participants"]]
            share = sum(row["learner"] == "slow" for row in rows) / len(part)
            assert share >= {3: 0.6, 10: 0.25}[slower], (slower, share)

    run_virtual(main, limit_seconds=6000)


def test_one_fragment_keeps_most_of_its_steps_over_a_slow_link() -> None:
    """A commit takes seven steps, so that rounds come no oftener than every fourteen."""

    async def main() -> None:
        world = World(DiLoCo(sync_every=60, fragments=1, sync_warmup=10))
        node = world.node("a", connection=Connection(1.0))
        await whole_life(node, 400)
        found = check_history(world.archive)
        at = [record["participants"][0]["local_step"] for record in found]
        assert min(later - sooner for sooner, later in pairwise(at[2:])) >= 8

    run_virtual(main, limit_seconds=6000)


@pytest.mark.parametrize(("step_seconds", "kept"), [(0.02, True), (1.0, False)])
@pytest.mark.one_case
def test_late_steps_are_kept_where_the_periods_cannot_be_short(step_seconds, kept) -> None:
    """A round takes three polls at least, which quick steps make a whole ``sync_every``."""

    async def merged(carry) -> int:
        world = World(DiLoCo(sync_every=60, fragments=2, sync_warmup=10, momentum_warmup=0))
        node = world.node("a", connection=Connection(step_seconds), step_seconds=step_seconds)
        node.settings = replace(node.settings, carry=carry)
        await whole_life(node, 300)
        rows = [record["participants"][0] for record in check_history(world.archive)][2::2]
        return sum(row["steps"] for row in rows[1:])

    async def main() -> None:
        assert (await merged(None) > await merged(0.0) > 0) == kept

    run_virtual(main, limit_seconds=6000)
