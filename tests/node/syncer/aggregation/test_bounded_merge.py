"""New runs bound ``Spectral``, and spare short deltas. Runs and closers of version 0.4.0 do not."""

import json

import numpy as np
import pytest
from tests.node.syncer.worlds import World
from tests.simulator.recording_mailbox import RecordingMailbox
from tests.simulator.virtual_time import run_virtual
from tests.simulator.world import train_together

import gradientmail as gm
from gradientmail.backend import NumpyBackend
from gradientmail.mailbox.wrapped import WrappedMailbox

MOVE = np.diag(np.float32([1, 0.001]))


class Unaware(WrappedMailbox):
    """Shows the manifest as version 0.4.0 reads and writes it."""

    async def around(self, call, act):
        found = await act()
        if (call.operation, call.key) != ("get", "manifest.json"):
            return found
        manifest = json.loads(bytes(found))
        del manifest["bounded"]
        return json.dumps(manifest).encode()


@pytest.mark.parametrize(
    ("wrap", "start", "steps", "factor"),
    [
        (None, 0, 1, 2),
        (None, 450, 1, 2),
        (None, 550, 1, 1),
        (None, 900, 4, 2),
        (None, 1100, 4, 1),
        (Unaware, 0, 1, 11.3),
        (Unaware, 550, 1, 11.3),
    ],
)
def test_a_closer_follows_the_manifest_and_its_commit_is_recomputed(wrap, start, steps, factor):
    world = World(gm.DiLoCo(steps, 1, overlap_steps=0, quorum_size=2, merge=gm.Spectral()))
    world.store.mailbox = store = RecordingMailbox(backend=NumpyBackend(), now=lambda: 0.0)
    creator = world.node("creator", model={"w": np.float32([[0, start], [0, 0]])})
    nodes = [
        world.node(
            name, model={"w": 0 * MOVE}, wrap=wrap, change=lambda m, _: m["w"].__iadd__(MOVE)
        )
        for name in "ab"
    ]

    async def main():
        await train_together([creator], 0)
        await train_together(nodes, steps)

    run_virtual(main)
    moved = np.diag(nodes[0].training.model["w"]) / steps
    assert moved == pytest.approx([1, 0.001 * factor], rel=0.04)
    assert ([record.bounded for record in store.records], store.violations) == ([wrap is None], [])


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
