"""While an automatic run has had only one node, that node takes the steps of its plain script."""

import asyncio
from dataclasses import replace

import numpy as np
import pytest
from tests.core.syncer.worlds import World
from tests.simulator.virtual_time import run_virtual
from tests.simulator.world import train_together

import gradientmail as gm
from gradientmail.backend import NumpyBackend
from gradientmail.node.records import ExtendedRound
from gradientmail.verification import verify

STEPS = 60
QUANTIZED = gm.DiLoCo.auto(delta_dtype="F4", commit_dtype="F4", full_every=32)


def new_model():
    return {name: np.linspace(0.1, 0.9, 64, dtype=np.float32) for name in "ab"}


def chaotic(model, _):
    """The logistic map, which soon amplifies any rounding error to the size of the values."""
    for values in model.values():
        values[:] = 3.9 * values * (1 - values)


def pull(model, _):
    for values in model.values():
        values[:] += 0.01 * (2 - values)


def records_of(world):
    stored = sorted(world.archive.ever.items())
    return [ExtendedRound.from_bytes(ever[0]) for key, ever in stored if key.startswith("rounds/")]


def distance_from_script(algorithm, change):
    plain = new_model()
    for step in range(STEPS):
        change(plain, step)
    world = World(algorithm)
    node = world.node("alone", model=new_model(), change=change)
    run_virtual(lambda: train_together([node], STEPS))
    assert len(records_of(world)) > 6
    return max(abs(plain[name] - node.training.model[name]).max() for name in plain)


def test_no_commit_disturbs_the_training():
    assert distance_from_script(gm.DiLoCo.auto(), chaotic) < 1e-6


def test_quantization_errors_do_not_add_up():
    """The weights move by 0.86 in all, and by 0.01 in each of the last steps."""
    assert distance_from_script(QUANTIZED, pull) < 0.01


@pytest.mark.parametrize("algorithm", [gm.DiLoCo(4, 2), gm.DiLoCo.auto(outer_lr=0.5)])
def test_an_outer_optimizer_that_the_user_has_chosen_still_applies(algorithm):
    assert distance_from_script(replace(algorithm, flush_on_close=True), pull) > 0.02


def test_a_second_node_starts_the_outer_optimizer_for_good():
    world = World(gm.DiLoCo.auto(sync_every=4, sync_warmup=0))
    first, second = (world.node(name, model=new_model(), change=pull) for name in ("one", "two"))

    async def visit():
        await asyncio.sleep(20)
        await train_together([second], 12)

    async def run():
        await asyncio.gather(train_together([first], STEPS), visit())

    run_virtual(run)
    records = records_of(world)
    shared = next(record.round for record in records if len(record.participants) == 2)
    assert shared > 6
    assert {(record.alone, record.momentum) for record in records[:shared]} == {(True, 0)}
    assert all(record.momentum and not record.alone for record in records[shared:])
    assert len(records[-3].participants) == 1

    kept = ("rounds/", "snapshots/", "blobs/", "manifest")
    objects = {key: found[0] for key, found in world.archive.ever.items() if key.startswith(kept)}
    assert asyncio.run(verify(objects, backend=NumpyBackend(), swept=False)).violations == ()
    objects[records[shared].key] = replace(records[shared], alone=True).to_bytes()
    assert "lone node" in str(asyncio.run(verify(objects, swept=False)).violations)
