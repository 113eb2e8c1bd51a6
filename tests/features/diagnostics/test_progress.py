"""The speeds in the report of a run's progress."""

import asyncio

import pytest
from tests.core.syncer.worlds import World, happened
from tests.simulator.virtual_time import run_virtual
from tests.simulator.world import train_together

from gradientmail import DiLoCo
from gradientmail.events import TrainingProgress


def test_each_node_reports_its_own_speed_beside_that_of_the_run():
    async def main():
        world = World(DiLoCo(sync_every=8, fragments=2, quorum_size=2))
        nodes = [world.node(f"n{size}", step_seconds=1.0, samples=size) for size in (10, 30)]
        await train_together(nodes, 100)
        await asyncio.gather(*(node.kill() for node in nodes))
        return [happened(node, TrainingProgress)[-1] for node in nodes]

    reports = run_virtual(main, limit_seconds=2000)
    assert [x.samples_per_second for x in reports] == pytest.approx([40, 40], rel=0.1)
    assert [x.own_samples_per_second for x in reports] == pytest.approx([10, 30], rel=0.1)
    assert "40 samples/s (10 here)" in reports[0].summary
