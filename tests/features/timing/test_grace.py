"""Rounds stay open long enough for slower learners, and no longer."""

import asyncio
from collections import Counter

import pytest
from tests.core.syncer.history import check_history, records
from tests.core.syncer.worlds import World, happened
from tests.simulator.virtual_time import run_virtual
from tests.simulator.world import train_together

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.core.exchange import layout
from gradientmail.events import (
    RoundCommitted,
    RoundSeen,
    TookOver,
)
from gradientmail.mailbox.wrapped import WrappedMailbox
from gradientmail.node.records import ExtendedExchange


def slowed(store, seconds):
    async def slowly(sealed):
        await asyncio.sleep(seconds)
        return await store(sealed)

    return slowly


def participants(steps, options, *, gap=6, upload=0.0, rounds=10):
    async def main():
        world = World(DiLoCo(2 * gap, 2, **options))
        nodes = [
            world.node(f"n{i}", step_seconds=seconds, poll=1.0) for i, seconds in enumerate(steps)
        ]
        await asyncio.gather(*(node.join() for node in nodes))
        for node in nodes:
            node.node.context.payloads.store = slowed(node.node.context.payloads.store, upload)
        await asyncio.gather(*(node.train(gap * (rounds + 3)) for node in nodes))
        await asyncio.gather(*(node.close() for node in nodes))
        return [len(record["participants"]) for record in check_history(world.archive)][:rounds]

    return run_virtual(main, limit_seconds=20_000)


@pytest.mark.parametrize("options", [{"overlap_steps": 0}, {"overlap_steps": 1}, {"in_flight": 1}])
@pytest.mark.parametrize("steps", [(3.0, 3.6), (7.0, 13.0), (8.0, 8.5, 9.4)])
@pytest.mark.one_case
def test_ten_rounds_have_all_learners_whose_steps_outlast_the_polls(steps, options):
    assert participants(steps, options) == [len(steps)] * 10


@pytest.mark.parametrize("options", [{}, {"overlap_steps": 0}, {"in_flight": 1}])
@pytest.mark.full_size
def test_a_slower_learner_keeps_up_where_uploads_outlast_the_polls(options):
    assert participants((3.3, 4.5), options, gap=25, upload=11.0, rounds=20) == [2] * 20


@pytest.mark.full_size
def test_many_slower_learners_notice_the_few_fast_ones():
    steps = (0.58, 0.58, 0.73, 0.69, 0.76, 0.73)
    assert participants(steps, {"in_flight": 1}, gap=25) == [6] * 10


@pytest.mark.full_size
def test_a_slower_learner_looks_for_snapshots_before_the_round_closes():
    """Even rounds make the margin before the next commit shorter than closing takes."""
    assert participants((1.29, 1.48), {}, upload=0.9, rounds=20) == [2] * 20


@pytest.mark.parametrize("length", [62])
def test_the_final_rounds_of_a_faster_learner_have_the_slower_one(length):
    async def main():
        world = World(DiLoCo(12, 2, overlap_steps=0, flush_on_close=True))
        steps = {"fast": 1.5, "slow": 1.95}
        nodes = [
            world.node(name, step_seconds=seconds, poll=1.0) for name, seconds in steps.items()
        ]
        await train_together(nodes, length)
        return [
            {p["learner"] for p in record["participants"]}
            for record in check_history(world.archive)
        ]

    assert {"fast"} not in run_virtual(main, limit_seconds=2000)


@pytest.mark.parametrize("steps", [(3.0, 4.5, 6.0), (3.0, 4.0, 4.2, 4.5)])
@pytest.mark.full_size
def test_a_final_round_waits_for_the_slowest_learner_after_another_has_answered(steps):
    async def main():
        world = World(DiLoCo(12, 2, overlap_steps=0, flush_on_close=True))
        nodes = [
            world.node(f"n{i}", step_seconds=seconds, poll=1.0) for i, seconds in enumerate(steps)
        ]
        await train_together(nodes, 72)
        return [
            {p["learner"] for p in record["participants"]}
            for record in check_history(world.archive)
        ]

    rounds = run_virtual(main, limit_seconds=5000)
    assert [set().union(*rounds[number:]) for number in range(len(rounds))] == rounds


@pytest.mark.parametrize("start", [1.5, 4.0])
@pytest.mark.parametrize("upload", [2.5, 3.8])
@pytest.mark.one_case
def test_ten_rounds_all_have_the_learner_with_the_slower_upload(start, upload):
    async def main():
        world = World(DiLoCo(100, 2))
        nodes = [world.node(name, step_seconds=0.1, poll=1.0) for name in "ab"]
        await asyncio.gather(*(node.join() for node in nodes))
        store = nodes[1].node.context.payloads.store

        async def slowly(sealed):
            await asyncio.sleep(upload * (sealed.ref.blob.learner == "b"))
            return await store(sealed)

        nodes[1].node.context.payloads.store = slowly
        await asyncio.sleep(start)
        await asyncio.gather(*(node.train(510) for node in nodes))
        await asyncio.gather(*(node.close() for node in nodes))
        return [len(record["participants"]) for record in check_history(world.archive)]

    assert run_virtual(main, limit_seconds=2000) == [2] * 10


class Distant(WrappedMailbox):
    async def around(self, call, act):
        await asyncio.sleep(0.2)
        return await act()


def test_a_short_training_that_waits_for_its_rounds_includes_a_distant_node_in_each() -> None:
    async def main() -> None:
        world = World(DiLoCo(12, fragments=2, overlap_steps=0, flush_on_close=True))
        near = world.node("near", step_seconds=0.1, poll=1.0)
        far = world.node("far", step_seconds=0.1, poll=1.0, wrap=Distant)
        await asyncio.gather(near.join(), far.join())
        await asyncio.gather(near.train(60), far.train(60))
        assert [len(record["participants"]) for record in records(world.archive)][:8] == [2] * 8
        for node in (near, far):
            await node.kill()

    run_virtual(main, limit_seconds=1000)


def test_the_first_rounds_wait_for_a_follower_that_still_downloads_a_commit() -> None:
    class Slow(WrappedMailbox):
        """The commits of fragment 0 take 20 s in either direction, and its deltas 10 s."""

        async def around(self, call, act):
            if call.key.startswith("blobs/rounds/0000000000/") and call.operation != "delete":
                await asyncio.sleep(20)
            elif call.key.startswith("blobs/snapshots/0000000000/") and call.sent:
                await asyncio.sleep(10)
            return await act()

    async def main() -> None:
        world = World(DiLoCo(sync_every=16, fragments=8))
        nodes = [world.node(name, wrap=Slow, poll=1, lease_timeout=120) for name in "ab"]
        await asyncio.gather(*(node.join() for node in nodes))
        await asyncio.gather(*(node.train(80) for node in nodes))
        assert [len(event.learners) for event in happened(nodes[0], RoundSeen)[:4]] == [2] * 4
        await asyncio.gather(*(node.kill() for node in nodes))

    run_virtual(main, limit_seconds=2000)


@pytest.mark.full_size
def test_an_outage_during_a_commit_does_not_become_the_grace_of_later_rounds() -> None:
    class Hangs(WrappedMailbox):
        async def around(self, call, act):
            if call.operation == "put_if_absent" and call.key == layout.round_key(0):
                await asyncio.sleep(100)
            return await act()

    async def main() -> None:
        world = World(DiLoCo(sync_every=4, fragments=2))
        busy = world.node("busy", wrap=Hangs)
        idle = world.node("idle", wrap=Hangs)
        await busy.join()
        await idle.join()
        await busy.train(250)
        graces = [e.grace_seconds for n in (busy, idle) for e in happened(n, RoundCommitted)]
        assert 0 < max(graces) < 5
        await asyncio.gather(busy.kill(), idle.kill())

    run_virtual(main, limit_seconds=4000)


@pytest.mark.parametrize("names", ["ab", "cd"])
@pytest.mark.parametrize("overlap_steps", [0, None])
@pytest.mark.full_size
def test_the_first_rounds_after_a_restart_wait_like_those_of_a_new_run(names, overlap_steps):
    async def life(node, delay):
        await asyncio.sleep(delay)
        await node.train(300)
        await node.close()

    async def job(world, ids):
        nodes = [world.node(name, poll=1, step_seconds=0.05) for name in ids]
        for node in nodes:
            await node.join()
        first = nodes[0].node.poller.next_round
        await asyncio.gather(*map(life, nodes, (0, 0.5)))
        return [event.learners for event in happened(nodes[0], RoundSeen) if event.round >= first][
            :4
        ]

    async def main():
        world = World(DiLoCo(12, 2, overlap_steps=overlap_steps))
        return await job(world, "ab"), await job(world, names)

    assert run_virtual(main, limit_seconds=2000) == ([("a", "b")] * 4, [tuple(names)] * 4)


def beside_an_idle_one(algorithm, step_seconds, steps, idle_after):
    """Nodes a and b train; then a leaves. Node c stays, and makes no step after ``idle_after``."""

    async def main():
        world = World(algorithm)
        a, b, c = (world.node(name, step_seconds=step_seconds, poll=1.0) for name in "abc")
        await asyncio.gather(a.join(), b.join(), c.join())
        await asyncio.gather(a.train(steps), b.train(steps), c.train(idle_after))
        max_wait = a.shared_state.max_wait
        began = a.clock.now()
        await asyncio.gather(a.close(), b.close())
        took = a.clock.now() - began
        await c.close()
        events = [event for node in (a, b, c) for event in node.events]
        graces = [record["grace_seconds"] for record in check_history(world.archive)]
        return events, graces, max_wait, took

    return run_virtual(main, limit_seconds=50_000)


@pytest.mark.parametrize("idle_after", [60])
@pytest.mark.full_size
def test_a_closer_that_waits_out_its_grace_is_not_replaced(idle_after):
    events, graces, *_ = beside_an_idle_one(DiLoCo(sync_warmup=10), 3.0, 330, idle_after)
    assert max(graces) > 30
    assert [
        event for event in events if isinstance(event, TookOver) and event.reason == "silence"
    ] == []


@pytest.mark.parametrize(
    ("options", "step_seconds", "steps"),
    [({"sync_warmup": 10, "fragments": 1}, 3.0, 300), ({"sync_every": 100}, 15.0, 11)],
)
@pytest.mark.full_size
def test_a_leaving_learner_waits_longer_than_any_grace(options, step_seconds, steps):
    algorithm = DiLoCo(flush_on_close=True, **options)
    _, graces, max_wait, _ = beside_an_idle_one(algorithm, step_seconds, steps, steps - 2)
    assert 150 < max(graces) < max_wait


@pytest.mark.full_size
def test_a_flush_does_not_wait_in_each_round_for_a_learner_that_is_absent():
    gap_seconds = 12.5 * 5.0
    *_, took = beside_an_idle_one(DiLoCo(100, 8, flush_on_close=True), 5.0, 300, 200)
    assert took < 3 * gap_seconds


@pytest.mark.full_size
def test_a_follower_does_not_ask_for_the_snapshot_of_every_dead_lease(monkeypatch):
    asked = Counter()
    snapshot = ExtendedExchange.snapshot

    async def counted(exchange, number, learner):
        asked[number] += learner.startswith("dead")
        return await snapshot(exchange, number, learner)

    async def main():
        world = World(DiLoCo(10, 1))
        for number in range(500):
            beat = b'{"after":[],"token":"%016x"}' % number
            await world.archive.put_if_absent(layout.beat_key(f"dead-{number}", 7), beat)
        options = {"poll": 1.0, "lease_every": 30.0, "lease_timeout": 120.0}
        nodes = [world.node(f"n{i}", step_seconds=1 + 0.15 * i, **options) for i in range(4)]
        await train_together(nodes, 150)

    monkeypatch.setattr(ExtendedExchange, "snapshot", counted)
    run_virtual(main, limit_seconds=5000)
    assert 0 < max(asked.values()) < 50
