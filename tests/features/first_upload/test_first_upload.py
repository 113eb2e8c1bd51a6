"""Nodes with equal parameters share the upload of a new run."""

import asyncio

import numpy as np
import pytest
from tests.core.syncer.worlds import World
from tests.simulator.store import Connection
from tests.simulator.virtual_time import run_virtual

from gradientmail import DiLoCo
from gradientmail.backend import NumpyBackend
from gradientmail.verification import verify

SIZE = 2**18
SECONDS = 10


def join(*, differing=0, speed=1.0, dies_at=None, compressed=False):
    """How long two nodes take to join, in units of one fragment's upload. There are eight."""
    world = World(DiLoCo(8, 8))
    values = np.random.default_rng(0).random((8, SIZE), np.float32)

    def node(name, speed, differing):
        model = {f"w{i}": array + (i < differing) for i, array in enumerate(values)}
        link = Connection(0.01, up=speed * 4 * SIZE / SECONDS)
        return world.node(name, model=model, connection=link, poll=1.0, compressed=compressed)

    async def main():
        a = node("a", 1, 0)
        b = node("b", speed, differing)
        creating = asyncio.ensure_future(a.join())
        await asyncio.sleep(0.5)
        try:
            await asyncio.wait_for(b.join(), dies_at)
            assert np.array_equal([*b.training.model.values()], values)
        except TimeoutError:
            pass
        await b.kill()
        await creating
        seconds = a.clock.now()
        await a.kill()
        assert (await verify(world.archive, backend=NumpyBackend())).violations == ()
        return round(seconds / SECONDS)

    uploads = run_virtual(main, limit_seconds=1000)
    assert sum(key.startswith("blobs/init/") for key in world.archive.ever) == 8
    assert world.archive.now("starts/") == []
    return uploads


@pytest.mark.parametrize(
    ("case", "uploads"),
    [
        ({}, 4),
        ({"compressed": True}, 3),  # four smaller ones
        ({"speed": 4}, 2),
        ({"speed": 0.01}, 8),
        ({"differing": 6}, 6),
        ({"differing": 8}, 8),
        ({"dies_at": 15}, 7),
    ],
    ids=str,
)
@pytest.mark.one_case
def test_a_second_node_shortens_the_first_upload_where_it_can(case, uploads):
    assert join(**case) == uploads
