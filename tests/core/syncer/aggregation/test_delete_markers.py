"""A bucket with versions keeps a marker for each deleted key, and a listing walks over them."""

import asyncio
from typing import override

import pytest
from tests.core.syncer.worlds import Archive, World
from tests.simulator.virtual_time import run_virtual

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.core.exchange import layout
from gradientmail.node.records import ExtendedExchange

ALGORITHM = DiLoCo(sync_every=2, fragments=2)


class Versioned(Archive):
    def __init__(self, seconds_per_marker):
        super().__init__()
        self.walked = 0
        self._seconds = seconds_per_marker

    @override
    async def list(self, prefix, /, *, after=""):
        markers = {key for key in self.deleted if key.startswith(prefix) and key > after}
        self.walked += len(markers)
        await asyncio.sleep(self._seconds * len(markers))
        return await super().list(prefix, after=after)


async def lone_node(seconds_per_marker):
    world = World(ALGORITHM)
    world.store.mailbox = world.archive = Versioned(seconds_per_marker)
    node = world.node("a", lease_every=600, lease_timeout=1200)
    await node.join()
    return world.archive, node


async def train_to(archive, node, rounds):
    while archive.rounds() < rounds:
        await node.train(4)


@pytest.mark.full_size
def test_a_round_lists_no_more_delete_markers_as_the_run_grows():
    async def main():
        archive, node = await lone_node(1e-3)
        walked = []
        for rounds in (60, 100, 160, 200):
            await train_to(archive, node, rounds)
            walked.append(archive.walked)
        await node.kill()
        assert walked[3] - walked[2] < 1.3 * (walked[1] - walked[0])

    run_virtual(main, limit_seconds=5000)


def test_recent_leftovers_are_swept_soon_and_old_ones_at_a_takeover():
    async def main():
        archive, node = await lone_node(1e-3)
        await train_to(archive, node, 150)
        old = layout.snapshot_blob_key(1, "b", "0" * 64, layout.RAW_EXT)
        recent = {
            layout.snapshot_key(140, "b"),
            layout.snapshot_blob_key(140, "b", "0" * 64, layout.RAW_EXT),
            layout.round_blob_key(140, "0" * 64, layout.RAW_EXT),
            layout.claim_key(140, 9),
        }
        for key in (old, *recent):
            archive.plant(key, b"{}")
        await train_to(archive, node, 150 + 4 * 2 + 8)
        assert not recent & set(archive.now())
        await node.kill()
        await node.join()
        await train_to(archive, node, archive.rounds() + 1)
        await node.kill()
        assert old not in archive.now()

    run_virtual(main, limit_seconds=5000)


def test_looking_for_damage_lists_no_old_delete_markers():
    async def main():
        archive, node = await lone_node(0.0)
        await train_to(archive, node, 50)
        await node.kill()
        before = archive.walked
        assert not await ExtendedExchange(archive).damage_of(archive.rounds())
        assert archive.walked == before

    run_virtual(main, limit_seconds=5000)
