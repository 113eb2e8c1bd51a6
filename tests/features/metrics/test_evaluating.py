"""How often a node stores its evaluations."""

import asyncio
from dataclasses import replace

import pytest
from tests.core.syncer.worlds import World
from tests.simulator.virtual_time import run_virtual

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.features.metrics.evaluation_writer import EvaluationWriter
from gradientmail.features.metrics.evaluations import Evaluation, EvaluationLog
from gradientmail.features.metrics.keys import EVALUATIONS_ALL
from gradientmail.utils.clock import Flag


def test_a_frequent_metric_leaves_a_file_a_minute_however_quick_the_polls():
    world = World(DiLoCo())

    async def main():
        node = world.node("a")
        await node.join()
        context = node.node.context
        await node.close()  # its polls would only take time
        quick = replace(context, settings=replace(context.settings, poll_interval=0.02))
        leaving = Flag()
        evaluations = EvaluationWriter(quick, leaving)
        storing = asyncio.ensure_future(evaluations._write())
        files = {}
        for second in range(0, 1200, 2):
            files[second] = len(world.archive.now(EVALUATIONS_ALL))
            evaluations.add([Evaluation("grad_norm", second, "a", round=0, at=second)])
            await asyncio.sleep(2)
        leaving.set()
        await storing
        assert files[10] == 5
        assert files[1198] - files[600] == pytest.approx(10, abs=1)

        log = EvaluationLog(world.archive, context.exchange.run_id)
        batches = [await log.read(key) for key in world.archive.now(EVALUATIONS_ALL)]
        assert sorted(stored.value for batch in batches for stored in batch) == list(files)

    run_virtual(main)
