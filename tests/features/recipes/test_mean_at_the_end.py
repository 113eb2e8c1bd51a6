"""A merge goes beyond the nodes' mean only where enough training follows it."""

import asyncio

import numpy as np
import pytest
from tests.core.syncer.history import records
from tests.core.syncer.worlds import World
from tests.simulator.recording_mailbox import RecordingMailbox
from tests.simulator.virtual_time import run_virtual
from tests.simulator.world import train_together

import gradientmail as gm
from gradientmail.backend import NumpyBackend

MOVES = np.random.default_rng(0).standard_normal((2, 8, 8), np.float32)


def train(steps, period, total, store=None):
    options = {"fragments": 1, "sync_warmup": 0, "overlap_steps": 0, "quorum_size": 2}
    world = World(gm.DiLoCo.auto(sync_every=period, total_samples=total, **options))
    world.store.mailbox = store or world.archive
    for name, move in zip("ab", MOVES, strict=True):
        model = {"w": np.zeros((8, 8), np.float32)}
        world.node(name, model=model, poll=1.0, change=lambda m, _, x=move: m["w"].__iadd__(x))
    run_virtual(lambda: train_together(world.nodes, steps))
    return world


@pytest.mark.parametrize("total", [None, 2 * 8 * 60])
def test_a_run_of_one_period_ends_at_the_mean_of_its_nodes(total):
    for node in train(60, 60, total).nodes:
        assert node.training.model["w"] == pytest.approx(60 * MOVES.mean(0), abs=1e-3)


@pytest.mark.parametrize(
    ("steps", "period", "total", "means"),
    [(35, 10, 2 * 8 * 35, [2, 3]), (35, 10, None, [3]), (160, 50, None, [0, 3])],
)
@pytest.mark.one_case
def test_records_say_which_rounds_took_the_mean(steps, period, total, means):
    found = records(train(steps, period, total).archive)
    assert [record["round"] for record in found if record.get("mean")] == means


@pytest.mark.full_size
def test_each_fragment_takes_the_mean_when_one_node_of_two_leaves():
    world = World(gm.DiLoCo.auto(fragments=4))
    a, b = (world.node(name, poll=1.0) for name in "ab")

    async def main():
        await asyncio.gather(train_together([a], 50), train_together([b], 90))

    run_virtual(main)
    shared = [record for record in records(world.archive) if len(record["participants"]) == 2]
    assert [record.get("mean", False) for record in shared[-8:]] == [False] * 4 + [True] * 4


def test_both_kinds_of_commit_are_recomputed():
    store = RecordingMailbox(backend=NumpyBackend(), now=lambda: 0.0)
    train(35, 10, 2 * 8 * 35, store)
    assert ([record.mean for record in store.records], store.violations) == (
        [False] * 2 + [True] * 2,
        [],
    )
