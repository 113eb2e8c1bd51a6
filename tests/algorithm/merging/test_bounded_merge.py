"""``Spectral`` bounds its factors, and spares short deltas."""

import numpy as np
import pytest
from tests.core.syncer.worlds import World
from tests.simulator.recording_mailbox import RecordingMailbox
from tests.simulator.virtual_time import run_virtual
from tests.simulator.world import train_together

import gradientmail as gm
from gradientmail.backend import NumpyBackend

MOVE = np.diag(np.float32([1, 0.001]))


@pytest.mark.parametrize(
    ("start", "steps", "factor"), [(0, 1, 2), (450, 1, 2), (550, 1, 1), (900, 4, 2), (1100, 4, 1)]
)
def test_a_weak_direction_is_doubled_at_most_and_the_commit_is_recomputed(start, steps, factor):
    world = World(gm.DiLoCo(steps, 1, overlap_steps=0, quorum_size=2, merge=gm.Spectral()))
    world.store.mailbox = store = RecordingMailbox(backend=NumpyBackend(), now=lambda: 0.0)
    creator = world.node("creator", model={"w": np.float32([[0, start], [0, 0]])})
    nodes = [
        world.node(name, model={"w": 0 * MOVE}, change=lambda m, _: m["w"].__iadd__(MOVE))
        for name in "ab"
    ]

    async def main():
        await train_together([creator], 0)
        await train_together(nodes, steps)

    run_virtual(main)
    moved = np.diag(nodes[0].training.model["w"]) / steps
    assert moved == pytest.approx([1, 0.001 * factor], rel=0.04)
    assert (len(store.records), store.violations) == (1, [])


def test_short_deltas_are_flattened_after_60_commits():
    plain = {"outer_lr": 1.0, "outer_momentum": 0.0, "overlap_steps": 0}
    world = World(gm.DiLoCo(1, 1, quorum_size=2, merge=gm.Spectral(), **plain))
    world.store.mailbox = store = RecordingMailbox(backend=NumpyBackend(), now=lambda: 0.0)
    start = np.float32([[0, 1000], [0, 0]])
    nodes = [
        world.node(name, model={"w": start.copy()}, change=lambda m, _: m["w"].__iadd__(MOVE))
        for name in "ab"
    ]
    run_virtual(lambda: train_together(nodes, 63))
    assert nodes[0].training.model["w"][1, 1] == pytest.approx(0.001 * (60 + 3 * 2), abs=3e-4)
    assert store.violations == []
