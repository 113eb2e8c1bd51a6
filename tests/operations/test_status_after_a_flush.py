"""The quick rounds of a flush say nothing about a run's pace or the course of its loss."""

import asyncio

import numpy as np
import pytest
from tests.node.worlds import World
from tests.operations.test_status import tell_loss

from gradientmail import DiLoCo
from gradientmail.operations.diagnosis import problems
from gradientmail.operations.status import read_status
from gradientmail.testing.virtual_time import run_virtual
from gradientmail.verification.reading import reading_exchange

LEAVES_AT = 1235


def after_a_flush(*, steps, pause=0, loss=lambda step: 2.0):
    """A round takes 40 steps of 2 s. One learner leaves, and the other makes ``steps`` more."""
    random = np.random.default_rng(0)
    timing = {"poll": 1.0, "lease_every": 60.0, "lease_timeout": 120.0}

    def change(model, step):
        for array in model.values():
            array[:] += random.normal(size=8)

    async def main():
        world = World(DiLoCo(sync_every=960, fragments=24, flush_on_close=True))
        for who in "ab":
            model = {f"w{i}": np.zeros(8, "f") for i in range(24)}
            node = world.node(who, model=model, change=change, step_seconds=2.0, **timing)
            await node.join()
            tell_loss(node, loss)
        a, b = world.nodes
        await asyncio.gather(a.train(LEAVES_AT), b.train(LEAVES_AT))
        await asyncio.gather(a.close(), b.train(steps))
        await asyncio.sleep(pause)
        status = await read_status(reading_exchange(world.archive), now := b.clock.wall())
        await b.kill()
        return status, problems(status, now)

    return run_virtual(main, limit_seconds=9000)


def test_a_round_on_schedule_is_no_stall():
    status, found = after_a_flush(steps=65)
    assert found == []
    assert status.rounds_per_hour == pytest.approx(45, rel=0.05)


def test_a_stall_is_still_reported():
    _, (found,) = after_a_flush(steps=30, pause=420)
    assert "although one used to come every 80 s" in found
    assert "evaluate" in found


def test_a_higher_loss_during_the_flush_is_no_rise():
    """The commits replace parameters that the remaining learner had fitted to its own data."""
    assert after_a_flush(steps=30, loss=lambda step: 2.0 + (step > LEAVES_AT))[1] == []


@pytest.mark.parametrize(("since", "steps"), [(LEAVES_AT, 300), (LEAVES_AT - 300, 30)])
def test_a_lasting_rise_is_still_reported(since, steps):
    _, (found,) = after_a_flush(steps=steps, loss=lambda step: 2.0 + (step > since))
    assert found.startswith("The loss rises")
