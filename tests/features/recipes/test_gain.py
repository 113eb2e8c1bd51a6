"""A run with ``rate_factor="measured"`` lengthens its outer steps only while they are too short."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
from tests.core.syncer.worlds import World
from tests.simulator.virtual_time import run_virtual
from tests.simulator.world import train_together

import gradientmail as gm
from gradientmail.algorithm.merging.rate_factor import MEASURED, SQRT, effective_nodes
from gradientmail.algorithm.resolved import read_options
from gradientmail.backend import NumpyBackend
from gradientmail.features.job.seals import SEAL
from gradientmail.features.recipes.base import Choice, Cosines, Measured, Round
from gradientmail.features.recipes.node_rates import RateFactor
from gradientmail.features.recipes.run import recipe_of
from gradientmail.node.records import ExtendedRound
from gradientmail.verification import verify

RUN = gm.DiLoCo.auto(rate_factor=MEASURED, sync_every=4, sync_warmup=0, fragments=2)
FOUR = [8] * 4


@pytest.mark.parametrize(
    ("agreement", "cosine", "expected"),
    [
        (0.5, 1.0, 1.5),
        (0.58, 1.0, 1.5 * 8**0.11),  # 0.03 of it counts twice
        (0.25, 0.2, 1.5),  # half of the merged delta is shared
        (0.1, -0.1, 1.5 * 8**0.1),
        (0.4, 1.0, 1.5 / 8**0.1),
        (1.0, 1.0, 2.0),
        (-1.0, 1.0, 1.0),
    ],
)
def test_the_gain_follows_the_agreement_within_its_limits(agreement, cosine, expected):
    merged = [SimpleNamespace(steps=10**9, tokens=8, rate_factor=1.0)] * 4
    signal = Cosines(agreement, cosine, momentum=0.5, repeats=False)
    found = recipe_of(read_options(RUN.to_json()).options).measure(
        Round(9, merged, Choice()), Measured(1.5), signal
    )
    assert found.next_gain == pytest.approx(expected)


def descend(rate, algorithm=RUN, steps=48):
    """Four nodes descend towards 1 with noisy gradients. Return the result and the records."""
    world = World(replace(algorithm, total_samples=steps * sum(FOUR)))
    noise = np.random.default_rng(0)

    def change(model, _):
        for values in model.values():
            values[:] += rate * (1 - values + 0.5 * noise.standard_normal(values.shape))

    for number in range(4):
        model = {name: np.zeros(64, np.float32) for name in "ab"}
        world.node(f"n{number}", model=model, change=change)
    run_virtual(lambda: train_together(world.nodes, steps))
    return world, records_of(world)


def records_of(world):
    stored = sorted(world.archive.ever.items())
    rounds = (ever[0] for key, ever in stored if key.startswith("rounds/"))
    return [ExtendedRound.from_bytes(data) for data in rounds if data != SEAL]


def reached(world):
    newest = max(world.nodes, key=lambda node: node.learner.rounds_seen)
    return float(np.mean(list(newest.training.model.values())))


def test_short_steps_get_the_whole_gain_except_at_the_end():
    world, records = descend(0.001)
    gains = [record.gain for record in records]
    assert set(gains[:4]) == set(gains[-2:]) == {1}  # a first commit has no momentum to compare
    assert gains[6:-4] == pytest.approx([2] * len(gains[6:-4]), abs=0.03)
    without, _ = descend(0.001, replace(RUN, rate_factor=1))
    assert 1.6 < reached(world) / reached(without) < 2


def test_steps_that_reach_the_minimum_get_no_gain():
    world, records = descend(0.4)
    assert {record.gain for record in records[8:]} == {1}
    assert reached(world) == pytest.approx(1, abs=0.05)


def test_noise_that_the_inner_momentum_carries_over_gets_no_gain():
    world = World(replace(RUN, total_samples=160 * sum(FOUR)))
    noise = np.random.default_rng(0)

    def new_change():
        momentum = np.zeros((2, 4096))

        def change(model, _):
            momentum[:] = 0.9**4 * momentum + noise.standard_normal(momentum.shape)
            for values, step in zip(model.values(), momentum, strict=True):
                values[:] += 0.01 * step - 0.005 * values

        return change

    for number in range(4):
        model = {name: np.zeros(4096, np.float32) for name in "ab"}
        world.node(f"n{number}", model=model, change=new_change())
    run_virtual(lambda: train_together(world.nodes, 160))
    assert max(record.gain for record in records_of(world)[40:]) < 1.1


def test_other_runs_store_no_gain():
    _, records = descend(0.001, replace(RUN, rate_factor=1), steps=16)
    assert not any(b"gain" in record.to_bytes() for record in records)


@pytest.mark.parametrize(("gain", "fault"), [(1.2, "master differs"), (2.5, "recorded gain")])
def test_verify_recomputes_the_commits_with_the_recorded_gain(gain, fault):
    world, records = descend(0.001, steps=24)
    kept = ("rounds/", "snapshots/", "blobs/", "manifest")
    objects = {key: found[0] for key, found in world.archive.ever.items() if key.startswith(kept)}
    report = asyncio.run(verify(objects, backend=NumpyBackend(), swept=False))
    assert report.violations == ()
    assert report.recomputed == len(records)

    objects[records[7].key] = replace(records[7], gain=gain).to_bytes()
    report = asyncio.run(verify(objects, backend=NumpyBackend(), swept=False))
    assert fault in str(report.violations)


@pytest.mark.parametrize(
    ("options", "squares"),
    [
        ({"rate_factor": SQRT, "merge": gm.Sum()}, {1, 2, 3, 4, 6, 9}),
        ({"rate_factor": MEASURED}, {1}),
        ({"rate_factor": MEASURED, "raises_rate": True}, {1, 2, 3, 4, 6, 9}),
        ({"rate_factor": SQRT}, None),
    ],
)
def test_the_optimizer_gets_few_values_however_the_nodes_vary(options, squares):
    factor = RateFactor(
        recipe_of(read_options(gm.DiLoCo.auto(**options).to_json()).options), fragments=2
    )
    draw = np.random.default_rng(0)
    seen = []
    for step in range(600):
        nodes = effective_nodes(draw.integers(50, 100, 1 + step // 50).tolist())
        factor.note_round(step % 2, step, nodes=nodes, gain=draw.uniform(2, 3))
        seen.append((round(factor.at(step + 1) ** 2, 6), factor.momentum_power))
    found, powers = map(set, zip(*seen, strict=True))
    assert powers == {1, 2, 3, 4, 6, 9}
    assert squares in (None, found)
