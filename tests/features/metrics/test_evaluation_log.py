"""The log of evaluations, with several writers and a reader at once."""

import asyncio

from tests.simulator.store import Connection, SimulatedStore
from tests.simulator.virtual_time import run_virtual

from gradientmail.features.metrics.evaluations import Evaluation, EvaluationLog
from gradientmail.features.metrics.keys import EVALUATIONS_NEWEST


def test_writers_at_once_lose_nothing_and_leave_one_summary():
    async def main():
        store = SimulatedStore(seed=0)
        log = EvaluationLog(store.view(Connection(latency_seconds=0.1)), "run")
        distant_log = EvaluationLog(store.view(Connection(latency_seconds=5.0)), "run")

        async def write(name, delay):
            for number in range(10):
                await asyncio.sleep(delay)
                await log.append([Evaluation(name, number, name, number, at=0.0)])

        # All summaries that the distant reader lists are replaced before it gets them.
        *_, meanwhile = await asyncio.gather(
            write("a", 0.0), write("b", 0.0), write("c", 0.13), distant_log.summary()
        )
        assert {found.name: found.value for found in meanwhile} == dict.fromkeys("abc", 9)
        assert await log.summary() == meanwhile
        assert len(await store.mailbox.list(EVALUATIONS_NEWEST)) == 1

    run_virtual(main)
