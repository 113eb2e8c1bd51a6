"""``status`` reports a rising loss, but not the shift that comes with other learners' data."""

import asyncio
from random import Random

import pytest
from tests.node.worlds import World
from tests.operations.test_status import tell_loss

from gradientmail import DiLoCo
from gradientmail.operations.diagnosis import problems, rise
from gradientmail.operations.status import read_status
from gradientmail.testing.virtual_time import run_virtual
from gradientmail.verification.reading import reading_exchange


def alarms(phases, steps):
    """Train for ``steps`` in each phase, which maps its learners to their losses."""

    async def main():
        world, nodes, losses = World(DiLoCo(sync_every=4, fragments=2)), {}, {}
        for phase in phases:
            losses.update(phase)
            for who in sorted(nodes.keys() - phase.keys()):
                await nodes.pop(who).close()
            for who in sorted(phase.keys() - nodes.keys()):
                nodes[who] = world.node(who)
                await nodes[who].join()
                tell_loss(nodes[who], lambda step, who=who: losses[who])
            await asyncio.gather(*(node.train(steps) for node in nodes.values()))
        now = world.nodes[-1].clock.wall()
        found = problems(await read_status(reading_exchange(world.archive), now), now)
        for node in nodes.values():
            await node.kill()
        return [one.partition(". ")[0] for one in found if "loss rises" in one]

    return run_virtual(main, limit_seconds=5000)


@pytest.mark.parametrize("steps", [30, 100])
@pytest.mark.parametrize(
    "phases",
    [
        pytest.param([{"a": 2}, {"a": 2.3, "b": 3}], id="one joins"),
        pytest.param([{"a": 2, "b": 3}, {"b": 3}], id="one leaves"),
        pytest.param([{"a": 2}, {"b": 3}], id="one is replaced"),
        pytest.param([{"a": 2, "b": 3}, {"a": 1.7}, {"a": 2, "b": 3}], id="one returns"),
        pytest.param([{"a": 5, "b": 5}, {"a": 2, "b": 3}, {"b": 3}], id="they began alike"),
    ],
)
def test_other_learners_are_no_rise(phases, steps):
    assert alarms(phases, steps) == []


@pytest.mark.parametrize(
    "phases",
    [
        pytest.param([{"a": 1, "b": 3}, {"a": 3, "b": 5}], id="the same learners"),
        pytest.param([{"a": 1}, {"a": 1, "b": 3}, {"a": 3, "b": 5}], id="after one joined"),
        pytest.param([{"a": 2, "b": 2}, {"a": 4}], id="as one leaves"),
        pytest.param([dict.fromkeys("abcdef", 2), dict.fromkeys("bcdefg", 4)], id="a fleet"),
    ],
)
def test_a_rise_of_their_own_losses_is_reported(phases):
    assert alarms(phases, 40) == ["The loss rises: 4 in the newest rounds, and it was 2"]


def test_a_loss_that_has_doubled_is_not_forgotten_when_a_learner_joins():
    phases = [{"a": 2}, {"a": 7}, {"a": 7, "b": 7}]
    assert alarms(phases, 80) == ["The loss rises: 7 in the newest rounds, and it was 2"]


@pytest.mark.parametrize("first", [0, 20, 33])
def test_the_noisy_losses_of_short_rounds_are_no_rise(first):
    """The rounds of a flush or of the warmup cover only a few steps."""
    random, steps = Random(0), [12] * 40
    steps[first : first + 7] = [1, 2, 1, 3, 1, 2, 1]
    runs = ([random.gammavariate(4 * n, 1 / n) for n in steps] for _ in range(1000))
    assert sum(rise(losses) is not None for losses in runs) <= 10


@pytest.mark.parametrize("then", [{"b": 1}, {"a": 0.5, "b": 1}])
def test_a_spike_of_a_converged_loss_does_not_make_newcomers_a_rise(then):
    assert alarms([*[{"a": 0.002}] * 3, {"a": 0.009}, *[then] * 4], 5) == []
