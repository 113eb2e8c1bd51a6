"""A store that hangs raises no error, so the node has to notice its silence."""

import asyncio

import pytest
from tests.node.worlds import World

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.mailbox.memory import MemoryMailbox
from gradientmail.testing.virtual_time import run_virtual


def overdue_after_a_hang(prefix, seconds, monkeypatch):
    async def main():
        world = World(DiLoCo(8, 2))
        node = world.node("a", step_seconds=1.0, poll=1.0)
        await node.join()
        await node.train(10)
        put, ends = MemoryMailbox.put_if_absent, asyncio.get_running_loop().time() + seconds

        async def hanging(self, key, data):
            if key.startswith(prefix):
                await asyncio.sleep(ends - asyncio.get_running_loop().time())
            return await put(self, key, data)

        monkeypatch.setattr(MemoryMailbox, "put_if_absent", hanging)
        await node.train(600)
        await node.close()
        return [event for event in node.events if type(event).__name__ == "StoreOverdue"]

    return run_virtual(main, limit_seconds=2000)


def test_a_hanging_call_is_reported_at_growing_intervals(monkeypatch):
    events = overdue_after_a_hang("snapshots/", 300, monkeypatch)
    assert [event.seconds for event in events] == [60, 120, 240]
    assert str(events[0]).startswith("the mailbox has not answered a put_if_absent for 60 s")


@pytest.mark.parametrize(("prefix", "seconds"), [("blobs/", 300), ("snapshots/", 55)])
def test_a_long_transfer_or_a_short_hang_is_not_reported(prefix, seconds, monkeypatch):
    assert overdue_after_a_hang(prefix, seconds, monkeypatch) == []
