"""The guard in whole runs: it shuts out no healthy learner, and keeps a sick one from harm."""

import asyncio
from dataclasses import replace

import numpy as np
import pytest
from tests.core.syncer.history import newest, records
from tests.core.syncer.worlds import World, happened
from tests.simulator.virtual_time import run_virtual
from tests.simulator.world import train_together

from gradientmail import DiLoCo, events

OPTIONS = DiLoCo(sync_every=20, fragments=2, flush_on_close=True)
CENTRES = np.random.default_rng(0).normal(size=(10, 32))


def live(world, *spans):
    """Each node trains from the first second of its span to the last."""

    async def life(node, span):
        await asyncio.sleep(span[0])
        await train_together([node], span[1] - span[0])

    async def run():
        await asyncio.gather(*map(life, world.nodes, spans))

    run_virtual(run)


def scales(world, learner, since=0):
    parts = [part for record in records(world.archive) for part in record["participants"]]
    return [p.get("scale", 1) for p in parts if p["learner"] == learner and p["local_step"] > since]


def wanderer(world, name, rate):
    """Adds a node that takes random steps of the size ``rate(step)``."""
    draw = np.random.default_rng(len(world.nodes))

    def change(model, step):
        for values in model.values():
            values[:] += rate(step) * draw.normal(size=200)

    return world.node(name, model={k: np.zeros(200, np.float32) for k in "ab"}, change=change)


def classify(model, draw, classes, size):
    labels = draw.choice(classes, size)
    x = CENTRES[labels] + draw.normal(size=(size, 32))
    hidden = np.maximum(x @ model["w1"], 0)
    return x, hidden, hidden @ model["w2"], labels


def site(world, name, classes):
    draw = np.random.default_rng(len(world.nodes))

    def change(model, _):
        x, hidden, logits, labels = classify(model, draw, classes, 32)
        odds = np.exp(logits - logits.max(1, keepdims=True))
        error = (odds / odds.sum(1, keepdims=True) - np.eye(10)[labels]) / 32
        model["w1"] -= 0.1 * x.T @ (error @ model["w2"].T * (hidden > 0))
        model["w2"] -= 0.1 * hidden.T @ error

    shapes = {"w1": (32, 64), "w2": (64, 10)}
    model = {k: np.float32(draw.normal(size=s) / s[0] ** 0.5) for k, s in shapes.items()}
    world.node(name, model=model, change=change)


@pytest.mark.full_size
def test_the_model_learns_the_classes_of_a_new_site():
    accuracies = []
    for guard in (False, True):
        world = World(replace(OPTIONS, sync_every=50, guard=guard))
        for name, classes in {"a": 8, "b": 8, "c": 8, "new": 10}.items():
            site(world, name, classes)
        live(world, *[(0, 1200)] * 3, (400, 1200))
        *_, logits, labels = classify(newest(world.archive), np.random.default_rng(9), [8, 9], 1000)
        accuracies.append((logits.argmax(1) == labels).mean())
    print(accuracies, scales(world, "new"))
    assert accuracies[1] > accuracies[0] - 0.03 > 0.9
    assert 0 not in scales(world, "new")


@pytest.mark.full_size
def test_a_late_joiner_spares_the_end_of_a_schedule_and_then_trains_on_alone():
    world = World(OPTIONS)
    wanderer(world, "first", lambda step: (1 - step / 200) ** 2)
    wanderer(world, "late", lambda _: 1)
    live(world, (0, 200), (160, 560))
    assert max(scales(world, "late")[:4]) < 0.2
    assert set(scales(world, "late", since=120)) == {1}


@pytest.mark.parametrize(("factor", "expected"), [(1, {1}), (100, {0})])
@pytest.mark.full_size
def test_an_old_learner_is_judged_by_its_past_beside_peers_that_warm_up(factor, expected):
    world = World(OPTIONS)
    old = wanderer(world, "old", lambda step: factor if step > 640 else 1)
    for name in ("fresh", "fresher")[: 1 + (factor == 1)]:
        wanderer(world, name, lambda step: step / 500)
    live(world, (0, 760), (600, 760), (600, 760))
    assert set(scales(world, "old", since=690)) == expected
    assert bool(happened(old, events.DeltaTooLong)) == (factor > 1)


@pytest.mark.full_size
def test_a_few_fragments_that_persist_do_not_clear_a_learner():
    world = World(replace(OPTIONS, sync_every=24, fragments=6))
    draw = np.random.default_rng(0)
    for name, factor in {"well": 1, "sick": 30}.items():

        def change(model, _, factor=factor):
            for key, values in model.items():
                values[:] += factor * (1 if key in "abc" else draw.normal(size=200))

        world.node(name, model={k: np.zeros(200, np.float32) for k in "abcdef"}, change=change)
    live(world, (0, 100), (0, 100))
    assert max(scales(world, "sick")) < 0.2


def test_a_learner_counts_again_as_soon_as_it_is_well():
    world = World(OPTIONS)
    wanderer(world, "a", lambda _: 1)
    wanderer(world, "b", lambda step: 100 if step < 100 else 1)
    live(world, (0, 200), (0, 200))
    assert 0 in scales(world, "b")
    assert set(scales(world, "b", since=140)) == {1}


def regression(rates, **options):
    """The loss of a linear model, of which 0.09 is the data's noise."""
    world = World(DiLoCo(20, 2, quorum_size=4, overlap_steps=0, outer_momentum=0.5, **options))
    truth = np.linspace(-1, 1, 32)
    draw = np.random.default_rng(0)
    for number, rate in enumerate(rates):

        def change(model, _, rate=rate):
            x = draw.normal(size=(16, 32))
            error = (x @ (model["w"] - truth) + model["b"] + 0.3 * draw.normal(size=16)) / 8
            model["w"] -= rate * (error @ x).clip(-1, 1)
            model["b"] -= rate * error.sum().clip(-1, 1)

        model = {"w": np.zeros(32, np.float32), "b": np.zeros(1, np.float32)}
        world.node(f"n{number}", model=model, change=change)
    live(world, *[(0, 300)] * 4)
    last = newest(world.archive)
    return float(np.square(last["w"] - truth).sum() + last["b"][0] ** 2 + 0.09)


@pytest.mark.full_size
def test_a_learner_that_is_sick_from_its_first_step_costs_little():
    assert regression([0.02] * 3 + [2]) < 1.05 * regression([0.02] * 4)


@pytest.mark.full_size
def test_turning_the_guard_off_changes_nothing_else():
    assert regression([0.02] * 4, guard=False) == regression([0.02] * 4)
    assert regression([0.02] * 3 + [2], guard=False) > 1


@pytest.mark.parametrize("sick", [1, 100], ids=["healthy", "one is sick"])
def test_another_nodes_weight_decay_is_not_the_usual_norm_of_a_head(sick):
    world = World(replace(OPTIONS, sync_every=30, fragments=3))
    draw = np.random.default_rng(0)
    for site, rate in {"a": 0.01, "b": 0.01 * sick}.items():

        def change(model, _, site=site, rate=rate):
            for name, values in model.items():
                values[:] *= 1 - 1e-5
                values[:] += rate * draw.normal(size=200) * (name in (site, "body"))

        model = {name: np.ones(200, np.float32) for name in ("a", "b", "body")}
        world.node(site, model=model, change=change)
    live(world, (0, 300), (0, 300))
    assert set(scales(world, "a")) == {1}
    late = scales(world, "b", since=150)
    # Its weight decay of the other head is healthy in any case.
    assert np.mean(late) == (1 if sick == 1 else pytest.approx(1 / 3, abs=0.1))
