"""A user deletes a run and creates another in its place, while one of its nodes still lives."""

import asyncio

import pytest
from tests.core.syncer.worlds import World, happened
from tests.simulator.virtual_time import run_virtual

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.errors import LearnerReplaced, MailboxRefused, ProtocolError
from gradientmail.events import TaskFailed
from gradientmail.mailbox.wrapped import WrappedMailbox
from gradientmail.node.records import ExtendedRound


async def wipe(world) -> None:
    await world.archive.delete(await world.archive.list(""))


@pytest.mark.parametrize("pause", [0, 200], ids=["trains on at once", "after some renewals"])
@pytest.mark.parametrize("late", [0, 200], ids=["created at once", "created later"])
@pytest.mark.one_case
def test_the_old_nodes_stop_and_leave_the_new_run_alone(pause, late) -> None:
    async def main() -> None:
        world = World(DiLoCo(sync_every=4, fragments=2))
        olds = [world.node("closer"), world.node("follower")]
        new = world.node("new")
        for old in olds:
            await old.join()
        await asyncio.gather(*(old.train(20) for old in olds))
        await asyncio.sleep(5)
        await wipe(world)
        await asyncio.sleep(late)
        await new.join()
        await asyncio.sleep(pause)
        errors = await asyncio.gather(*(old.train(200) for old in olds), return_exceptions=True)
        assert [type(error) for error in errors] == [ProtocolError] * 2
        assert "another run" in str(errors[0])
        await asyncio.sleep(5)
        assert [*await world.archive.list("rounds/"), *await world.archive.list("snapshots/")] == []
        await asyncio.gather(*(old.kill() for old in olds))
        await new.train(8)
        await new.close()

    run_virtual(main, limit_seconds=5000)


def test_a_node_whose_run_was_deleted_commits_nothing_more() -> None:
    async def main() -> None:
        world = World(DiLoCo(sync_every=4, fragments=2))
        node = world.node("a")
        await node.join()
        await node.train(20)
        await asyncio.sleep(5)
        await wipe(world)
        with pytest.raises(ProtocolError, match="was deleted"):
            await node.train(200)
        assert not await world.archive.list("rounds/")
        await node.kill()

    run_virtual(main, limit_seconds=5000)


def test_a_young_follower_whose_id_the_new_run_reuses_stops_when_the_folder_is_back() -> None:
    async def main() -> None:
        world = World(DiLoCo(sync_every=4, fragments=2))
        slow = {"lease_every": 60, "lease_timeout": 120}
        closer, old, new = (world.node(name, **slow) for name in "abb")
        await closer.join()
        await old.join()
        await asyncio.gather(closer.train(4), old.train(4))
        await closer.kill()
        old.mailbox.connected = False  # a deleted folder is an outage
        await wipe(world)
        await new.join()
        await asyncio.sleep(7)
        old.mailbox.connected = True
        with pytest.raises((LearnerReplaced, ProtocolError)):
            await old.train(15)
        await old.kill()
        await new.close()

    run_virtual(main, limit_seconds=5000)


async def follower_sleeps_through_a_new_run(new_steps):
    """A follower of 20 rounds, which is cut off while another run takes its run's place."""
    world = World(DiLoCo(sync_every=4, fragments=2))
    slow = {"lease_every": 999, "lease_timeout": 9999}
    closer, old, new = (world.node(name, **slow) for name in "abc")
    await closer.join()
    await asyncio.sleep(1)
    await old.join()
    await asyncio.gather(closer.train(40), old.train(40))
    await asyncio.sleep(1)
    await closer.kill()
    old.mailbox.connected = False
    await wipe(world)
    await new.join()
    await new.train(new_steps)
    await new.close()
    return world, old


@pytest.mark.parametrize("new_steps", [10, 80])
@pytest.mark.one_case
def test_an_old_follower_neither_sweeps_the_new_run_nor_loads_its_commits(new_steps) -> None:
    async def main() -> None:
        world, old = await follower_sleeps_through_a_new_run(new_steps)
        before = await world.archive.list("blobs/rounds/")
        seen = old.node.poller.next_round
        old.mailbox.connected = True
        await asyncio.sleep(100)
        assert await world.archive.list("blobs/rounds/") == before
        assert all(arrival.record.round < seen for arrival in old.shared_state.arrivals)
        assert "another run" in str(old.shared_state.failure)
        assert not await world.archive.list("leases/")
        await old.kill()

    run_virtual(main, limit_seconds=5000)


def test_an_old_node_whose_id_the_new_run_reuses_takes_its_snapshots_back() -> None:
    async def main() -> None:
        world = World(DiLoCo(sync_every=4, fragments=2))
        closer, old, new = (world.node(name) for name in "abb")
        await closer.join()
        await old.join()
        await asyncio.gather(closer.train(20), old.train(20))
        await asyncio.sleep(1)
        await closer.kill()
        await wipe(world)
        await new.join()
        with pytest.raises(ProtocolError, match="another run"):
            await old.train(100)
        await asyncio.sleep(10)
        assert not await world.archive.list("snapshots/")
        await old.kill()
        await new.train(8)
        await new.close()

    run_virtual(main, limit_seconds=5000)


@pytest.mark.full_size
def test_a_follower_that_sleeps_during_a_request_loads_no_commit_of_the_new_run() -> None:
    class Sleeps(WrappedMailbox):
        async def around(self, call, act):
            await awake.wait()
            return await act()

    async def main() -> None:
        world = World(DiLoCo(sync_every=4, fragments=2))
        slow = {"lease_every": 999, "lease_timeout": 9999}
        closer = world.node("a", **slow)
        new = world.node("c", **slow)
        old = world.node("b", wrap=Sleeps, poll=10, **slow)
        awake.set()
        await closer.join()
        await old.join()
        await closer.train(100)
        await closer.kill()
        await asyncio.sleep(30)
        awake.clear()
        await wipe(world)
        await new.join()
        await new.train(200)
        seen = old.node.poller.next_round
        awake.set()
        await asyncio.sleep(10)
        assert all(arrival.record.round < seen for arrival in old.shared_state.arrivals)
        assert "another run" in str(old.shared_state.failure)
        await asyncio.gather(old.kill(), new.kill())

    awake = asyncio.Event()
    run_virtual(main, limit_seconds=5000)


def test_an_old_node_commits_nothing_while_the_next_run_is_being_created() -> None:
    class Slow(WrappedMailbox):
        async def around(self, call, act):
            await asyncio.sleep(30 * (call.key.startswith("blobs/init/") and call.sent > 0))
            return await act()

    async def main() -> None:
        world = World(DiLoCo(sync_every=4, fragments=2))
        old = world.node("old")
        new = world.node("new", wrap=Slow)
        await old.join()
        await old.train(20)
        await asyncio.sleep(5)
        await wipe(world)
        joined, error = await asyncio.gather(new.join(), old.train(20), return_exceptions=True)
        assert (joined, type(error)) == (None, ProtocolError)
        assert not await world.archive.list("rounds/")
        await asyncio.gather(old.kill(), new.kill())

    run_virtual(main, limit_seconds=5000)


@pytest.mark.parametrize("stuck", ["blobs/rounds/0000000015/", "rounds/0000000015.json"])
@pytest.mark.one_case
def test_a_closer_that_sleeps_in_a_commit_does_not_sweep_the_new_run(stuck) -> None:
    class Sleeps(WrappedMailbox):
        async def around(self, call, act):
            if call.operation == "put_if_absent" and call.key.startswith(stuck):
                await awake.wait()
            return await act()

    async def main() -> None:
        world = World(DiLoCo(sync_every=4, fragments=2))
        old = world.node("old", wrap=Sleeps, lease_every=999, lease_timeout=9999)
        new = world.node("new")
        await old.join()
        await old.train(34)
        old.mailbox.inner.connected = False
        await wipe(world)
        await new.join()
        await new.train(8)
        await new.close()
        before = await world.archive.list("blobs/rounds/")
        old.mailbox.inner.connected = True
        awake.set()
        await asyncio.sleep(60)
        assert set(before) <= set(await world.archive.list("blobs/rounds/"))
        assert stuck.endswith(".json") or await world.archive.get("rounds/0000000015.json") is None
        await old.kill()

    awake = asyncio.Event()
    run_virtual(main, limit_seconds=5000)


@pytest.mark.parametrize("latency", [0, 2.1])
@pytest.mark.one_case
def test_the_rounds_of_a_healthy_run_do_not_read_its_manifest(latency) -> None:
    class Counts(WrappedMailbox):
        async def around(self, call, act):
            reads.extend([call] if call.key == "manifest.json" else [])
            await asyncio.sleep(latency * call.key.startswith(("claims/", "rounds/")))
            return await act()

    async def main() -> None:
        node = World(DiLoCo(sync_every=4, fragments=2)).node("a", wrap=Counts)
        await node.join()
        await node.train(30)
        reads.clear()
        await node.train(100)
        assert reads == []
        await node.close()

    reads = []
    run_virtual(main, limit_seconds=5000)


async def commit_lands_in_a_new_run():
    """A closer whose record of round 15 is under way while another run takes its run's place."""

    class Sleeps(WrappedMailbox):
        async def around(self, call, act):
            if call.operation == "put_if_absent" and call.key == "rounds/0000000015.json":
                await awake.wait()
            return await act()

    awake = asyncio.Event()
    world = World(DiLoCo(sync_every=4, fragments=2))
    old = world.node("old", wrap=Sleeps, lease_every=30, lease_timeout=60)
    new = world.node("new")
    await old.join()
    await old.train(34)
    await wipe(world)
    await new.join()
    awake.set()
    await asyncio.sleep(100)
    await old.kill()
    return world, new


@pytest.mark.full_size
def test_no_node_loads_a_commit_of_the_old_run() -> None:
    async def main() -> None:
        world, new = await commit_lands_in_a_new_run()
        await new.train(100)
        assert new.learner.rounds_seen == 14
        assert "rounds/0000000015.json belongs to another run" in str(happened(new, TaskFailed)[0])
        await world.archive.delete(["rounds/0000000015.json"])
        await new.train(100)
        assert new.learner.rounds_seen > 30
        await new.close()

    run_virtual(main, limit_seconds=5000)


@pytest.mark.parametrize("name", ["new", "b"], ids=["another id", "the same id"])
def test_a_snapshot_that_a_killed_node_of_the_old_run_left_is_not_merged(name) -> None:
    async def main() -> None:
        world = World(DiLoCo(sync_every=4, fragments=2))
        closer = world.node("a")
        old = world.node("b", samples=3)
        new = world.node(name)
        await closer.join()
        await old.join()
        await closer.kill()
        await old.train(2)
        await asyncio.sleep(0.2)
        await old.kill()
        keys = [*await world.archive.list("snapshots/"), *await world.archive.list("blobs/snap")]
        left = {key: await world.archive.get(key) for key in keys}
        assert len(left) == 2
        await wipe(world)
        await new.join()
        for key, data in left.items():
            await world.archive.put_if_absent(key, data)
        await asyncio.sleep(5)
        await new.train(20)
        await new.close()
        first = ExtendedRound.from_bytes(await world.archive.get("rounds/0000000000.json"))
        assert [(part.learner, part.tokens / part.steps) for part in first.participants] == [
            (name, 8)
        ]

    run_virtual(main, limit_seconds=5000)


@pytest.mark.parametrize("stuck", ["blobs/snapshots/0000000006/", "blobs/rounds/0000000006/"])
def test_an_old_closer_does_not_commit_when_the_new_run_has_reached_its_round(stuck) -> None:
    class Slow(WrappedMailbox):
        async def around(self, call, act):
            if call.operation == "put_if_absent" and call.key.startswith(stuck):
                await awake.wait()
            if call.key.startswith("leases/") and world.archive.deleted.count("manifest.json"):
                raise MailboxRefused("so that the lease tells it nothing")
            return await act()

    async def main() -> None:
        slow = {"lease_every": 999, "lease_timeout": 9999}
        old = world.node("a", wrap=Slow, **slow)
        new = world.node("a", **slow)
        await old.join()
        await old.train(14)
        await asyncio.sleep(1)
        await wipe(world)
        await new.join()
        await new.train(12)
        await asyncio.sleep(3)
        assert world.archive.rounds() == 6
        awake.set()
        await asyncio.sleep(3)
        assert world.archive.rounds() == 6
        await asyncio.gather(old.kill(), new.kill())

    awake = asyncio.Event()
    world = World(DiLoCo(sync_every=4, fragments=2))
    run_virtual(main, limit_seconds=5000)
