"""The state that is copied from one node comes from one of the fastest."""

from dataclasses import replace

import numpy as np
import pytest
from tests.core.syncer.worlds import World
from tests.features.clipping.test_guard import OPTIONS, live


@pytest.mark.parametrize("fast_joins_at", [30, 0], ids=["later", "at once"])
def test_a_counter_in_the_model_gets_the_steps_of_the_fastest_node(fast_joins_at):
    def change(model, _):
        model["weights"] += 0.01
        model["steps"] += 1

    world = World(OPTIONS)
    for name, seconds in {"a slow one": 5.0, "fast": 1.0}.items():
        model = {"weights": np.zeros((2, 20), np.float32), "steps": np.zeros(1, np.int64)}
        model["more"] = np.zeros(20, np.float32)
        node = world.node(name.split()[0], model=model, change=change)
        node.training = replace(node.training, step_seconds=seconds)
    live(world, (0, 600), (fast_joins_at, 600))
    # The slow node makes 120 steps, and the fast one at least 570.
    assert all(node.training.model["steps"][0] > 450 for node in world.nodes)
