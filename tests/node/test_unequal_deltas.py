"""The warning that RDA lets learners steer a tensor that they do not train."""

import asyncio

import numpy as np
import pytest
from tests.node.history import records
from tests.node.worlds import World

import gradientmail as gm
from gradientmail.closing.imbalance import Imbalance
from gradientmail.events import DeltasUnequal
from gradientmail.testing.virtual_time import run_virtual


def warned(rates, *, head="head", decay=1e-4, start=1, pull=0, **options):
    """Run a node for each function in ``rates``, which maps a step to the rates of body and head.

    Tensors begin at ``start``, and ``pull`` is the mean of a step, in standard deviations.
    Returns the tensors and learners of each ``DeltasUnequal``.
    """

    def changing(seed, rate):
        draw = np.random.default_rng(seed)

        def change(model, step):
            for array, size in zip(model.values(), rate(step), strict=True):
                array[:] += 0.05 * size * draw.normal(pull, size=array.shape) - decay * array

        return change

    async def main():
        world = World(gm.DiLoCo(4, quorum_size=len(rates), **{"fragments": 2, **options}))
        for index, rate in enumerate(rates):
            model = {name: np.full(50, start, np.float32) for name in ("body", head)}
            world.node("abc"[index], model=model, change=changing(index, rate))
        await asyncio.gather(*(node.join() for node in world.nodes))
        await asyncio.gather(*(node.train(60) for node in world.nodes))
        for node in world.nodes:
            await node.kill()
        assert len(records(world.archive)) > 10
        return [event for node in world.nodes for event in node.events]

    heard = run_virtual(main, limit_seconds=500)
    return [(one.tensors, one.learners) for one in heard if isinstance(one, DeltasUnequal)]


def shrinking(imbalance, number, norms):
    sizes = dict.fromkeys(imbalance.suspects, 0.9**number)
    return imbalance.observe(number, norms, sizes)


def both(step):
    return 1, 1


def body_only(step):
    return 1, 0


@pytest.mark.parametrize("idle", ["b", "bc"])
@pytest.mark.parametrize("options", [{}, {"fragments": 1}, {"delta_dtype": "F4"}])
def test_a_head_that_some_learners_only_decay_is_named_once(idle, options):
    assert warned([both, *[body_only] * len(idle)], **options) == [(("head",), tuple(idle))]


@pytest.mark.parametrize(
    "options",
    [{"merge": gm.WeightedMean()}, {"merge": gm.Rda("head")}, {"decay": 0}, {"head": "key.bias"}],
)
def test_the_ways_out_and_biases_get_no_warning(options):
    assert warned([both, body_only, body_only], **options) == []


@pytest.mark.parametrize(
    "rates",
    [
        pytest.param([both, both], id="alike"),
        pytest.param([body_only, body_only], id="nobody trains the head"),
        pytest.param([both, lambda step: (0.01, 0.01)], id="a low learning rate"),
        pytest.param([both, lambda step: (1 if step < 20 else 0.01,) * 2], id="a rate that drops"),
        pytest.param([both, lambda step: (1 if step > 20 else 0.01,) * 2], id="a rate that jumps"),
        pytest.param([both, lambda step: (1, step % 16 < 8)], id="now and then"),
    ],
)
def test_ordinary_training_gets_no_warning(rates):
    assert warned(rates) == []


@pytest.mark.parametrize("decay", [0, 1e-4])
@pytest.mark.parametrize("pull", [0, 1])
def test_small_steps_on_a_tensor_that_does_not_shrink_get_no_warning(pull, decay):
    """An old Adam on a saturated router takes such steps, and so does a group that warms up."""
    assert warned([both, lambda step: (1, 0.02)], pull=pull, decay=decay) == []


def test_a_head_that_decay_holds_near_zero_is_named():
    assert warned([both, body_only, body_only], start=0, pull=1) == [(("head",), ("b", "c"))]


@pytest.mark.parametrize("rates", [[1] * 2, [1] * 8, [1] * 32, [1, 0.03]])
def test_a_tensor_with_one_degree_of_freedom_is_not_named_by_chance(rates):
    draw, imbalance = np.random.default_rng(0), Imbalance(1)
    for number in range(5000):
        norms = {
            str(who): {"body": rate, "blend": rate * abs(draw.normal())}
            for who, rate in enumerate(rates)
        }
        assert shrinking(imbalance, number, norms) is None


@pytest.mark.parametrize(("stops", "named"), [(0, 4), (100, 114)])
def test_a_learner_that_once_trained_the_tensor_is_named_later(stops, named):
    imbalance = Imbalance(1)

    def observe(number):
        own = {"body": 1, "head": 1 if number < stops else 0.001}
        return shrinking(imbalance, number, {"a": {"body": 1, "head": 1}, "b": own})

    assert list(filter(observe, range(200))) == [named]


@pytest.mark.parametrize("missed", [(), range(4, 99, 5)])
def test_the_heads_of_all_fragments_are_named_though_their_trainer_misses_rounds(missed):
    imbalance = Imbalance(3)

    def observe(number):
        name = ("head0", "head1", "body")[number % 3]
        idle = {who: {name: 1 if name == "body" else 0.001} for who in "bc"}
        return shrinking(imbalance, number, idle if number in missed else {"a": {name: 1}, **idle})

    told = [(one.tensors, one.learners) for one in map(observe, range(30)) if one]
    assert told == [(("head0", "head1"), ("b", "c"))]


@pytest.mark.parametrize(("trains", "named"), [((), [23]), ([20], [44]), (range(18, 99, 20), [])])
def test_only_shrinking_during_the_streak_counts(trains, named):
    imbalance = Imbalance(1)

    def observe(number):
        own = {"body": 1, "head": 1 if number in trains else 0.001}
        sizes = dict.fromkeys(imbalance.suspects, 0.9951**number)
        return imbalance.observe(number, {"a": {"body": 1, "head": 1}, "b": own}, sizes)

    assert list(filter(observe, range(99))) == named
    assert not imbalance.suspects
