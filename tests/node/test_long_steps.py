"""A slower learner has time to notice that a round closes, to finish its step, and to upload."""

import asyncio

import pytest
from tests.node.history import check_history
from tests.node.worlds import World

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.testing.virtual_time import run_virtual
from gradientmail.testing.world import train_together


def slowed(store, seconds):
    async def slowly(sealed):
        await asyncio.sleep(seconds)
        return await store(sealed)

    return slowly


def participants(steps, options, *, gap=6, upload=0.0, rounds=10):
    async def main():
        world = World(DiLoCo(2 * gap, 2, **options))
        nodes = [world.node(f"n{i}", step_seconds=one, poll=1.0) for i, one in enumerate(steps)]
        await asyncio.gather(*(node.join() for node in nodes))
        for node in nodes:
            node.node.exchange.store = slowed(node.node.exchange.store, upload)
        await asyncio.gather(*(node.train(gap * (rounds + 3)) for node in nodes))
        await asyncio.gather(*(node.close() for node in nodes))
        return [len(record["participants"]) for record in check_history(world.archive)][:rounds]

    return run_virtual(main, limit_seconds=20_000)


@pytest.mark.parametrize("options", [{"overlap_steps": 0}, {"overlap_steps": 1}, {"in_flight": 1}])
@pytest.mark.parametrize("steps", [(3.0, 3.6), (7.0, 13.0), (8.0, 8.5, 9.4)])
def test_ten_rounds_have_all_learners_whose_steps_outlast_the_polls(steps, options):
    assert participants(steps, options) == [len(steps)] * 10


@pytest.mark.parametrize("options", [{}, {"overlap_steps": 0}, {"in_flight": 1}])
def test_a_slower_learner_keeps_up_where_uploads_outlast_the_polls(options):
    assert participants((3.3, 4.5), options, gap=25, upload=11.0, rounds=20) == [2] * 20


def test_many_slower_learners_notice_the_few_fast_ones():
    steps = (0.58, 0.58, 0.73, 0.69, 0.76, 0.73)
    assert participants(steps, {"in_flight": 1}, gap=25) == [6] * 10


def test_a_slower_learner_looks_for_snapshots_before_the_round_closes():
    """Even rounds make the margin before the next commit shorter than closing takes."""
    assert participants((1.29, 1.48), {}, upload=0.9, rounds=20) == [2] * 20


@pytest.mark.parametrize("length", [60, 62, 64])
def test_the_final_rounds_of_a_faster_learner_have_the_slower_one(length):
    async def main():
        world = World(DiLoCo(12, 2, overlap_steps=0, flush_on_close=True))
        steps = {"fast": 1.5, "slow": 1.95}
        nodes = [world.node(name, step_seconds=one, poll=1.0) for name, one in steps.items()]
        await train_together(nodes, length)
        return [{p["learner"] for p in one["participants"]} for one in check_history(world.archive)]

    assert {"fast"} not in run_virtual(main, limit_seconds=2000)


@pytest.mark.parametrize("steps", [(3.0, 4.5, 6.0), (3.0, 4.0, 4.2, 4.5)])
def test_a_final_round_waits_for_the_slowest_learner_after_another_has_answered(steps):
    async def main():
        world = World(DiLoCo(12, 2, overlap_steps=0, flush_on_close=True))
        nodes = [world.node(f"n{i}", step_seconds=one, poll=1.0) for i, one in enumerate(steps)]
        await train_together(nodes, 72)
        return [{p["learner"] for p in one["participants"]} for one in check_history(world.archive)]

    rounds = run_virtual(main, limit_seconds=5000)
    assert [set().union(*rounds[number:]) for number in range(len(rounds))] == rounds
