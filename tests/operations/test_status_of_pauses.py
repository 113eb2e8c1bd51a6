"""``status`` and the log do not blame a machine for a restart or an evaluation."""

import asyncio

import pytest
from tests.node.worlds import World, happened

from gradientmail import DiLoCo, events
from gradientmail.commands.status import as_text
from gradientmail.operations.diagnosis import problems
from gradientmail.operations.status import read_status
from gradientmail.testing.virtual_time import run_virtual
from gradientmail.verification.reading import reading_exchange


def after(scenario, **options):
    """Run ``scenario(world, a, b)``; return the status, its text, and b."""

    async def main():
        world = World(DiLoCo(**({"sync_every": 4, "fragments": 2} | options)))
        a, b = world.node("a"), world.node("b")
        await asyncio.gather(a.join(), b.join())
        live = await scenario(world, a, b)
        status = await read_status(reading_exchange(world.archive), now := a.clock.wall())
        for node in live:
            await node.kill()
        return status, as_text("run", status, problems(status, now), now), b

    return run_virtual(main, limit_seconds=5000)


@pytest.mark.parametrize(("waited", "label"), [(1, ""), (100, "PROBLEM  ")])
def test_a_restart_is_a_problem_only_once_its_first_round_is_overdue(waited, label):
    async def scenario(world, a, b):
        await asyncio.gather(a.train(20), b.train(20))
        await asyncio.gather(a.close(), b.close())
        await asyncio.sleep(1000)
        await (again := world.node("a")).join()
        await asyncio.sleep(waited)
        return [again]

    assert after(scenario)[1].splitlines()[-1].startswith(f"{label}No round was committed")


@pytest.mark.parametrize("steps", [45, 100])
def test_an_evaluation_is_named_as_a_reason_for_missed_rounds(steps):
    async def scenario(world, a, b):
        await asyncio.gather(a.train(60 + steps), b.train(60))
        return a, b

    _, text, b = after(scenario)
    assert "of the newest rounds. That is normal during and after a long evaluation" in text
    assert "normal while it evaluates" in str(happened(b, events.LearnerMissing)[-1])


def test_the_wait_of_a_flush_does_not_lower_a_learners_speed():
    async def scenario(world, a, b):
        await asyncio.gather(a.train(65), b.train(65))
        await asyncio.gather(a.close(), b.train(30))
        return [b]

    status, _, _ = after(scenario, sync_every=40, flush_on_close=True)
    assert status.learners[0].steps_per_second == pytest.approx(1.0, rel=0.05)


def test_a_node_names_the_pause_that_has_just_ended():
    causes = []
    for pause in range(30, 46):

        async def scenario(world, a, b, seconds=pause):
            async def evaluate():
                await b.train(100)
                await asyncio.sleep(seconds)
                await b.train(40)

            await asyncio.gather(a.train(140 + seconds), evaluate())
            return a, b

        b = after(scenario, sync_every=20)[2]
        causes += [(pause + 1, event.why) for event in happened(b, events.LearnerMissing)]
    ended = [(seconds, why) for seconds, why in causes if "was not called during" not in why]
    assert ended
    for seconds, why in ended:
        assert why.startswith(f"{seconds} s passed between two of its steps")


@pytest.mark.parametrize("cause", ["rounds", "missed"])
def test_an_evaluation_is_named_as_a_reason_for_dropped_steps(cause):
    event = events.StepsDropped(learner="a", steps=31, of=120, cause=cause)
    assert "normal if it paused for long to evaluate" in str(event)
