"""In a hierarchical namespace, a listing from round 0 on walks the folders of all rounds."""

import asyncio

from tests.core.syncer.worlds import World
from tests.simulator.virtual_time import run_virtual

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.core.exchange import layout
from gradientmail.node.records import ExtendedExchange


def test_a_new_closer_commits_while_it_lists_old_rounds(monkeypatch):
    keys = ExtendedExchange.keys
    listings = []
    answered = asyncio.Event()

    async def slow(self, prefix, since=0):
        if prefix == layout.BLOBS and since <= 0:
            listings.append(prefix)
            await answered.wait()
        return await keys(self, prefix, since)

    async def main():
        world = World(DiLoCo(sync_every=4, fragments=2))
        old = world.node("a")
        new = world.node("b")
        await old.join()
        await old.train(20)
        await old.close()
        world.archive.plant(leftover := layout.claim_key(1, 9), b"{}")
        monkeypatch.setattr(ExtendedExchange, "keys", slow)
        before = world.archive.rounds()
        await new.join()
        await new.train(60)
        assert world.archive.rounds() >= before + 15
        assert len(listings) == 1
        answered.set()
        await new.close()
        assert world.archive.now(leftover) == []

    run_virtual(main, limit_seconds=900)
