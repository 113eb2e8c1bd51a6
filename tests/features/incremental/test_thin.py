"""Thin commits, and the closer's role going to the quickest link or to a merger."""

import asyncio
import json
from contextlib import nullcontext, suppress
from dataclasses import replace
from random import Random

import numpy as np
import pytest
from tests.core.syncer.history import records
from tests.core.syncer.worlds import (
    World,
    happened,
    live_and_die,
    model_of,
    mortal,
    same,
    train_until,
)
from tests.simulator.virtual_time import VirtualClock, run_virtual
from tests.simulator.world import train_together

from gradientmail import DiLoCo, GradientMailError, events
from gradientmail.backend import NumpyBackend
from gradientmail.core.exchange import layout
from gradientmail.core.running_node import Executors
from gradientmail.mailbox.wrapped import WrappedMailbox
from gradientmail.node.dedicated_aggregator import DedicatedAggregator
from gradientmail.node.settings import ExtendedSettings
from gradientmail.utils.clock import inline
from gradientmail.verification import verify

FAT = DiLoCo(sync_every=4, fragments=2, delta_dtype="F4", commit_dtype="F4", momentum_warmup=2)
THIN = replace(FAT, full_every=4)


async def check(world):
    """The mailbox verifies, and a node that joins reaches the newest commits."""
    report = await verify(world.archive, backend=NumpyBackend())
    assert report.violations == ()
    late = world.node("late")
    await late.join()
    found = records(world.archive)[-world.algorithm.fragments :]
    assert {anchor.payload.ref.key for anchor in late.shared_state.anchors} >= {
        x["theta"]["key"] for x in found
    }
    await late.kill()
    return late


@pytest.mark.full_size
def test_thin_commits_train_the_same_bytes_and_keep_little():
    async def main(options):
        world = World(replace(options, overlap_steps=0, quorum_size=2))
        await train_together([world.node("a"), world.node("b")], 200)
        return world, await check(world)

    (_, fat), (world, thin) = (
        run_virtual(lambda x=algorithm: main(x)) for algorithm in (FAT, THIN)
    )
    assert same(model_of(fat), model_of(thin))
    found = records(world.archive)
    stored = [record["round"] for record in found if record["theta"]["key"] in world.archive.ever]
    assert stored[:5] == [3, 6, 7, 11, 14]  # round 7 belongs to the first older model
    assert not any(record["outer"]["key"] in world.archive.ever for record in found)
    assert len(world.archive.now("blobs/rounds/")) <= 4 * 2 * 6
    assert not any("without_momentum" in record for record in found)


@pytest.mark.parametrize("ending", ["close", "kill"])
@pytest.mark.one_case
def test_the_outer_state_is_lost_with_the_closer_and_its_successor_reports_it(ending):
    async def main():
        world = World(THIN)
        first = world.node("a")
        second = world.node("b")
        await first.join()
        await first.train(21)
        await second.join()
        await asyncio.sleep(3)
        await getattr(first, ending)()
        before = world.archive.rounds()
        await train_until(second, lambda: world.archive.rounds() >= before + 20)
        await second.close()
        await check(world)
        lost = [
            record["round"] for record in records(world.archive) if record.get("without_momentum")
        ]
        assert lost == [before, before + 1]
        assert [event.round for event in happened(second, events.MomentumReset)] == [before]

    run_virtual(main)


@pytest.mark.parametrize(("fate", "merged"), [("killed", "b"), ("refused", "ab")])
@pytest.mark.one_case
def test_a_kept_delta_is_lost_only_with_its_closer(fate, merged):
    class Failing(WrappedMailbox):
        async def around(self, call, act):
            if call.operation == "put_if_absent" and call.key == layout.round_key(6):
                reached.set()
                if fate == "killed":
                    await asyncio.Event().wait()
                raise OSError("refused")
            return await act()

    async def main():
        a = world.node("a", wrap=Failing)
        b = world.node("b")
        await a.join()
        await b.join()
        training = asyncio.gather(a.train(80), b.train(80))
        await reached.wait()
        assert json.loads(await world.archive.get(layout.snapshot_key(6, "a")))["kept"]
        assert not world.archive.now("blobs/snapshots/0000000006/a/")
        assert (await verify(world.archive, backend=NumpyBackend())).violations == ()
        if fate == "killed":
            await a.kill()
        await training
        await asyncio.gather(a.kill(), b.kill())
        await check(world)

    world = World(THIN)
    reached = asyncio.Event()
    run_virtual(main)
    record = records(world.archive)[6]
    assert "".join(part["learner"] for part in record["participants"]) == merged
    assert record["rejected"] == []


@pytest.mark.full_size
def test_a_pause_in_training_does_not_cost_the_momentum():
    async def life(node):
        await node.join()
        for _ in range(3):
            await node.train(20)
            await asyncio.sleep(300)
        await node.kill()

    async def main():
        await asyncio.gather(life(world.node("a")), life(world.node("b")))

    world = World(THIN)
    run_virtual(main)
    assert not [event for node in world.nodes for event in happened(node, events.TookOver)[:-1]]
    assert not any("without_momentum" in record for record in records(world.archive))


@pytest.mark.parametrize("strike", ["before", "after"])
@pytest.mark.one_case
def test_a_kill_at_any_write_loses_no_committed_parameter(strike, sized):
    options = replace(THIN, full_every=2)

    async def main(at):
        world = World(options)
        dying = world.node("a", wrap=mortal(at, strike))
        await live_and_die(dying, 24)
        if world.archive.now("manifest.json"):
            await check(world)
            heir = world.node("heir")
            goal = world.archive.rounds() + 10
            await heir.join()
            await train_until(heir, lambda: world.archive.rounds() >= goal)
            await heir.close()
            await check(world)
            assert (
                min(record.get("whole", 0) for record in records(world.archive)[-2:])
                >= goal // 2 - 3
            )
        return dying.mailbox.calls

    calls = run_virtual(lambda: main(10**9))
    writes = [at for at, call in enumerate(calls, 1) if call.startswith(("put", "delete"))]
    assert len(writes) > 60
    for at in writes[:: sized(11, 1)]:
        run_virtual(lambda at=at: main(at))


@pytest.mark.full_size
def test_updates_stay_while_no_whole_version_can_be_stored():
    class Stuck(WrappedMailbox):
        async def put_if_absent(self, key, data, /):
            if key.startswith("blobs/rounds/") and b".scale" not in bytes(data):
                await asyncio.Event().wait()
            return await super().put_if_absent(key, data)

        async def around(self, call, act):
            return await act()

    async def main():
        world = World(THIN)
        node = world.node("a", wrap=Stuck)
        await node.join()
        await node.train(101)
        await node.kill()
        assert world.archive.rounds() == len(world.archive.now("blobs/rounds/")) == 50
        await check(world)
        lost = records(world.archive)[7]["update"]["payload"]["key"]
        await world.archive.delete([lost])
        assert {violation.key for violation in (await verify(world.archive)).violations} == {lost}

    run_virtual(main)


def link(bytes_per_second):
    class Shared(WrappedMailbox):
        """Uploads take turns."""

        busy = asyncio.Lock()

        async def put_if_absent(self, key, data, /):
            if key.startswith("blobs/") and not key.startswith("blobs/init"):
                async with self.busy:
                    await asyncio.sleep(memoryview(data).nbytes / bytes_per_second)
            return await super().put_if_absent(key, data)

        async def around(self, call, act):
            return await act()

    return Shared


def linked(options, *speeds):
    """Each round should take 10 s. A fragment has 40 kB."""
    world = World(replace(options, sync_every=20))
    for number, speed in enumerate(speeds):
        model = {name: np.zeros(10_000, np.float32) for name in "ab"}
        draw = np.random.default_rng(number)

        def change(model, _, draw=draw):
            for values in model.values():
                values[:64] += draw.standard_normal(64, np.float32)

        world.node(f"n{number}", wrap=link(speed), model=model, change=change, poll=1.0)
    return world


async def run_linked(world, steps=600):
    async def life(node, delay):
        await asyncio.sleep(delay)
        await node.join()
        await node.train(steps)
        await node.kill()

    await asyncio.gather(*(life(node, 2 * i) for i, node in enumerate(world.nodes)))


@pytest.mark.parametrize(
    ("options", "speeds", "successors"),
    [
        (FAT, (8e3, 1e5, 1e6), ["n2"]),
        (replace(FAT, full_every=16), (1e3, 1e5), ["n1"]),
        (FAT, (4e3, 4e3, 5e3), []),  # nobody is clearly quicker
        (FAT, (1e5, 1e7), []),  # closing holds nothing up
    ],
)
@pytest.mark.full_size
def test_the_quickest_link_closes(options, speeds, successors):
    world = linked(options, *speeds)
    run_virtual(lambda: run_linked(world))
    handed = [
        event.successor for node in world.nodes for event in happened(node, events.HandedOver)
    ]
    assert handed == successors
    if successors:
        assert world.archive.rounds() >= 45
        assert not happened(world.nodes[0], events.TookOver)


def test_a_handover_loses_no_kept_delta_and_does_not_stall():
    world = linked(replace(THIN, full_every=16), 600, 1e5)
    run_virtual(lambda: run_linked(world, steps=300))
    (handover,) = happened(world.nodes[0], events.HandedOver)
    found = records(world.archive)[handover.round :]
    snapshot = json.loads(world.archive.ever[layout.snapshot_key(handover.round, "n0")][0])
    assert snapshot["kept"]
    assert len(found) > 10
    assert {(len(record["participants"]), len(record["rejected"])) for record in found} == {(2, 0)}
    assert not any(happened(node, events.TookOver) for node in world.nodes)


async def merger(world, seconds, wrap=lambda box: box):
    """The events of a merger that is killed after ``seconds``."""
    settings = ExtendedSettings("merge--1", 1.0, 5.0, 15.0)
    heard = []
    executors = Executors(VirtualClock(), Random(0), inline, inline, has_disk=False)
    node = DedicatedAggregator(
        wrap(world.store.view()), settings, NumpyBackend(), executors, heard.append
    )
    try:
        with suppress(TimeoutError):
            await asyncio.wait_for(node.run(), seconds)
    finally:
        await node.abandon()
    return heard


@pytest.mark.parametrize("options", [FAT, replace(FAT, full_every=16)])
@pytest.mark.full_size
def test_a_merger_is_preferred_never_awaited_and_replaced_when_it_dies(options):
    world = linked(replace(options, quorum_size=3, global_batch_size=60), 1e5, 1e5)
    for node in world.nodes:  # its lease outlasts the takeover
        node.settings = replace(node.settings, lease_timeout=200.0)

    async def main():
        training = asyncio.ensure_future(run_linked(world))
        await asyncio.sleep(95)
        heard = await merger(world, 200)
        assert world.nodes[1].learner.run_state().live == 2
        await training
        return [event.round for event in heard if isinstance(event, events.RoundCommitted)]

    closed = run_virtual(main)
    found = records(world.archive)
    assert closed == list(range(closed[0], closed[0] + len(closed)))
    assert (closed[0], len(closed)) == pytest.approx((10, 19), abs=1)
    assert all(
        len(record["participants"]) == 2 and record["grace_seconds"] < 1 for record in found[:-1]
    )
    assert len(found) >= 53
    assert sum(len(happened(node, events.HandedOver)) for node in world.nodes) == 1
    lost = [record["round"] for record in found if record.get("without_momentum")]
    assert lost == ([*closed[:2], closed[-1] + 1, closed[-1] + 2] if options.full_every else [])
    assert json.loads(world.archive.ever[f"claims/{closed[0]:010d}/001.json"][0]) == {
        "learner": "merge--1"
    }


@pytest.mark.parametrize(("speed", "gives_up"), [(1e6, False), (1.0, True)])
@pytest.mark.full_size
def test_a_merger_that_closes_no_round_gives_up(speed, gives_up):
    world = linked(FAT, 1e5, 1e5)

    async def main():
        training = asyncio.ensure_future(run_linked(world, 250))
        await asyncio.sleep(25)
        await merger(world, 225, link(speed))
        await training

    with pytest.raises(GradientMailError, match="to the others") if gives_up else nullcontext():
        run_virtual(main)
