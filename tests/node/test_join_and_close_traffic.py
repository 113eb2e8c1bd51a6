"""Joining and closing move no more bytes than they must, and in the best order."""

import asyncio
import signal
from dataclasses import replace

import numpy as np
import pytest
from tests.core.syncer.history import records
from tests.core.syncer.worlds import World, happened
from tests.simulator.store import Connection
from tests.simulator.virtual_time import run_virtual

from gradientmail import DiLoCo, events

WHOLE = DiLoCo(sync_every=400, fragments=8, flush_on_close=True, sync_warmup=0)
THIN = replace(WHOLE, delta_dtype="F4", commit_dtype="F4", full_every=16)
BYTES = 4096
F4_BYTES = 544
"""Of a fragment."""


def add(world, name, value=0.0, rate=BYTES / 2, **more):
    def change(model, _):
        for values in model.values():
            values[:] += 1

    model = {name: np.full(BYTES // 4, value, np.float32) for name in "abcdefgh"}
    link = Connection(up=rate, down=rate)
    return world.node(name, model=model, change=change, connection=link, **more)


def join_after(seconds, first, second):
    """The time at which the second node has joined."""

    async def main():
        creating = asyncio.ensure_future(first.join())
        await asyncio.sleep(seconds)
        await asyncio.gather(creating, second.join())
        return second.clock.now()

    return run_virtual(main)


@pytest.mark.parametrize("compressed", [False, True])
@pytest.mark.parametrize("delay", [0.01, 100])
@pytest.mark.one_case
def test_a_node_downloads_only_the_fragments_that_differ(delay, compressed):
    world = World(WHOLE)
    a, b = (add(world, name, compressed=compressed) for name in "ab")
    b.training.model["c"][7] = 1
    join_after(delay, a, b)
    assert b.mailbox.down.carried == pytest.approx(a.mailbox.up.carried / 8, rel=0.1)
    assert not any(values.any() for values in b.training.model.values())


@pytest.mark.parametrize(
    ("options", "has_newest", "nbytes"),
    [(WHOLE, True, 0), (THIN, True, 0), (THIN, False, F4_BYTES)],
)
@pytest.mark.one_case
def test_a_late_node_goes_on_from_the_version_that_it_has(options, has_newest, nbytes):
    world = World(options)
    a = add(world, "a")
    b = add(world, "b")

    async def main():
        await a.join()
        await a.train(4)
        await a.close()
        b.training.model.update({n: x.copy() for n, x in a.training.model.items() if has_newest})
        await b.join()

    run_virtual(main)
    assert b.mailbox.down.carried == pytest.approx(8 * nbytes)
    assert all((values == 4).all() for values in b.training.model.values())


def test_a_node_fetches_while_the_creator_uploads():
    world = World(WHOLE)
    a = add(world, "a")
    b = add(world, "b", 1.0)
    assert join_after(0.01, a, b) == pytest.approx(8 * 2 + 2, abs=0.5)
    assert b.mailbox.down.carried == pytest.approx(8 * BYTES)
    assert not any(values.any() for values in b.training.model.values())


@pytest.mark.parametrize("signalled", [False, True])
def test_the_last_deltas_go_up_before_any_commit(signalled):
    """A delta takes 2 s, and a commit 4 s."""
    world = World(WHOLE)
    node = add(world, "a")

    async def main():
        await node.join()
        await node.train(4)
        if signalled:
            node.learner.note_stop_signal(signal.SIGTERM)
        closing = asyncio.ensure_future(node.close())
        await asyncio.sleep(17)
        assert len(happened(node, events.SnapshotPublished)) == 8
        await closing

    run_virtual(main)
    assert (
        signalled
        or [record["participants"][0]["steps"] for record in records(world.archive)] == [4] * 8
    )


def test_close_moves_each_delta_and_each_update_once():
    """They take 2 s each. A whole fragment would be due in every round, and take 15 s."""
    world = World(replace(THIN, full_every=2))

    async def life(node):
        await node.join()
        await node.train(4)
        began = node.clock.now()
        assert await node.close() == ()
        return node.clock.now() - began

    async def main():
        return await asyncio.gather(
            *(life(add(world, name, rate=F4_BYTES / 2, poll=1)) for name in "ab")
        )

    assert max(run_virtual(main)) < 1.15 * 8 * (2 + 2)
    steps = [part["steps"] for record in records(world.archive) for part in record["participants"]]
    assert steps == [4] * 16
