"""A node joins while the closer uploads one commit, and has all snapshots of the next round."""

import asyncio
import json

from tests.core.syncer.worlds import World, happened, train_until
from tests.simulator.virtual_time import run_virtual

from gradientmail import DiLoCo, events
from gradientmail.core.exchange import layout
from gradientmail.core.syncer.aggregation.quorum import SnapshotWaiter
from gradientmail.mailbox.wrapped import WrappedMailbox

SLOW = 10


class SlowCommit(WrappedMailbox):
    async def around(self, call, act):
        if (call.operation, call.key) == ("put_if_absent", layout.round_key(SLOW)):
            await asyncio.sleep(10)
        return await act()


def test_the_closer_waits_anew_for_a_node_that_joins_during_a_commit(monkeypatch):
    world = World(DiLoCo(8, 4, in_flight=2, sync_warmup=0))
    closer = world.node("closer", wrap=SlowCommit)
    newcomer = world.node("newcomer")
    look_around = SnapshotWaiter._find_unseen_learners

    async def find_the_newcomer(self, collector):
        if (collector.round, world.archive.rounds()) == (SLOW + 1, SLOW):
            await newcomer.join()
            await self._poller.refresh_leases()
        await look_around(self, collector)

    async def main():
        await closer.join()
        await train_until(closer, lambda: world.archive.rounds() > SLOW + 1)
        await closer.kill()
        await newcomer.kill()

    monkeypatch.setattr(SnapshotWaiter, "_find_unseen_learners", find_the_newcomer)
    run_virtual(main)
    record = json.loads(world.archive.ever[layout.round_key(SLOW + 1)][0])
    assert [event.learner for event in happened(closer, events.LearnerAppeared)] == ["newcomer"]
    assert record["quorum_seconds"] == 0
    assert happened(closer, events.TaskFailed) == []
