"""While one learner evaluates, the rounds have all the others."""

import asyncio
from collections import Counter

import pytest
from tests.node.history import check_history
from tests.node.worlds import World

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.events import RoundWaits, TookOver
from gradientmail.exchange import layout
from gradientmail.exchange.exchange import Exchange
from gradientmail.testing.virtual_time import run_virtual
from gradientmail.testing.world import train_together
from gradientmail.watching.watch import Watch


@pytest.mark.parametrize("polls", [True, False], ids=["polls find it", "only the last look"])
@pytest.mark.parametrize(("absent", "healthy"), ["bc", "cb"])
def test_the_closer_finds_the_healthy_learners_snapshot(absent, healthy, polls, monkeypatch):
    unused = "look_for_missing" if polls else "_poll_as_closer"
    monkeypatch.setattr(Watch, unused, lambda *_: asyncio.sleep(0))

    async def main():
        world = World(DiLoCo(24, 4))
        nodes = {name: world.node(name, step_seconds=1.0, poll=1.0) for name in "abc"}
        for node in nodes.values():
            await node.join()

        async def train(name):
            await asyncio.sleep(0.85 * (name != "a"))
            await nodes[name].train(30 if name == absent else 140)

        await asyncio.gather(*map(train, nodes))
        await asyncio.gather(*(node.close() for node in nodes.values()))
        return [{p["learner"] for p in one["participants"]} for one in check_history(world.archive)]

    assert run_virtual(main, limit_seconds=2000)[6:20] == [{"a", healthy}] * 14


def beside_an_idle_one(algorithm, step_seconds, steps, idle_after):
    """Nodes a and b train; then a leaves. Node c stays, and makes no step after ``idle_after``."""

    async def main():
        world = World(algorithm)
        a, b, c = (world.node(name, step_seconds=step_seconds, poll=1.0) for name in "abc")
        await asyncio.gather(a.join(), b.join(), c.join())
        await asyncio.gather(a.train(steps), b.train(steps), c.train(idle_after))
        patience, began = a.node.patience(), a.clock.now()
        await asyncio.gather(a.close(patience=10_000), b.close(patience=10_000))
        took = a.clock.now() - began
        await c.close()
        events = [event for node in (a, b, c) for event in node.events]
        graces = [record["grace_seconds"] for record in check_history(world.archive)]
        return events, graces, patience, took

    return run_virtual(main, limit_seconds=50_000)


@pytest.mark.parametrize("idle_after", [60, 400])
def test_a_closer_that_waits_out_its_grace_is_not_replaced(idle_after):
    events, graces, *_ = beside_an_idle_one(DiLoCo(sync_warmup=10), 3.0, 630, idle_after)
    assert max(graces) > 30
    assert [one for one in events if isinstance(one, TookOver) and one.reason == "silence"] == []


@pytest.mark.parametrize(
    ("options", "step_seconds", "steps"),
    [({"sync_warmup": 10, "fragments": 1}, 3.0, 300), ({"sync_every": 100}, 15.0, 11)],
)
def test_a_leaving_learner_waits_longer_than_any_grace(options, step_seconds, steps):
    algorithm = DiLoCo(flush_on_close=True, **options)
    _, graces, patience, _ = beside_an_idle_one(algorithm, step_seconds, steps, steps - 2)
    assert 150 < max(graces) < patience


def test_a_flush_does_not_wait_in_each_round_for_a_learner_that_is_absent():
    gap_seconds = 12.5 * 5.0
    *_, took = beside_an_idle_one(DiLoCo(100, 8, flush_on_close=True), 5.0, 300, 200)
    assert took < 3 * gap_seconds


@pytest.mark.parametrize("steps", [200, 205, 208, 210])
def test_the_patience_allows_for_a_step_time_that_an_evaluation_has_inflated(steps):
    async def main():
        world = World(DiLoCo(100, 8, flush_on_close=True))
        a, b = (world.node(name, step_seconds=1.0, poll=1.0) for name in "ab")
        await asyncio.gather(a.join(), b.join())
        await asyncio.gather(a.train(steps), b.train(steps))
        await asyncio.sleep(300)
        await a.train(2)
        closing = asyncio.ensure_future(a.close(patience=10_000))
        await asyncio.sleep(5)
        patience = a.node.patience()
        await closing
        await b.close()
        return max(one["grace_seconds"] for one in check_history(world.archive)), patience

    grace, patience = run_virtual(main, limit_seconds=50_000)
    assert grace < patience


@pytest.mark.parametrize("more", [2, 6, 10, 14])
def test_another_learners_evaluation_does_not_stretch_a_final_round_past_the_patience(more):
    """Node b is back from 15 minutes of evaluation, c begins its own, and a leaves."""

    async def main():
        world = World(DiLoCo(flush_on_close=True))
        a, b, c = (world.node(name, step_seconds=1.0, poll=1.0) for name in "abc")
        await asyncio.gather(a.join(), b.join(), c.join())

        async def evaluate_and_train():
            await b.train(80)
            await asyncio.sleep(900)
            await b.train(200)

        async def train_and_leave():
            await a.train(980 + more)
            patience = a.node.patience()
            await a.close(patience=10_000)
            return patience

        patience, *_ = await asyncio.gather(train_and_leave(), evaluate_and_train(), c.train(978))
        graces = [one["grace_seconds"] for one in check_history(world.archive)]
        await asyncio.gather(b.kill(), c.kill())
        return max(graces), patience

    grace, patience = run_virtual(main, limit_seconds=50_000)
    assert grace < patience / 2


def test_a_round_that_waits_for_its_quorum_says_so_long_before_a_takeover():
    async def main():
        world = World(DiLoCo(500, 1, quorum_size=2))
        a, b = (world.node(name, step_seconds=1.0, poll=1.0) for name in "ab")
        await a.join()
        await b.join()
        await a.train(540)
        await asyncio.gather(a.kill(), b.kill())
        return [one.missing for one in a.events if isinstance(one, RoundWaits)]

    assert run_virtual(main, limit_seconds=5000) == [("b",)]


def test_a_follower_does_not_ask_for_the_snapshot_of_every_dead_lease(monkeypatch):
    asked, snapshot = Counter(), Exchange.snapshot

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

    monkeypatch.setattr(Exchange, "snapshot", counted)
    run_virtual(main, limit_seconds=5000)
    assert 0 < max(asked.values()) < 50


@pytest.mark.parametrize(("overlap", "seconds"), [(0, [30]), (None, [2, 3, 6, 12, 25])])
def test_a_short_wait_is_a_warning_only_if_it_costs_steps(overlap, seconds):
    async def main():
        world = World(DiLoCo(5, 1, quorum_size=2, overlap_steps=overlap))
        a, b = (world.node(name, step_seconds=0.1, poll=0.05) for name in "ab")
        await a.join()
        await b.join()
        training = asyncio.create_task(a.train(500))
        await asyncio.sleep(40)
        training.cancel()
        await asyncio.gather(a.kill(), b.kill())
        return [round(one.seconds) for one in a.events if isinstance(one, RoundWaits)]

    assert run_virtual(main, limit_seconds=5000) == seconds


@pytest.mark.parametrize(("steps", "poll"), [((3, 3.6), 0.1), ((4, 7), 0.1), ((40, 75), 1.0)])
def test_waiting_for_a_slower_learners_step_is_no_warning(steps, poll):
    async def main():
        warnings = []
        for gap in 2, 4, 5:
            world = World(DiLoCo(gap, 1, quorum_size=2))
            a, b = (world.node("ab"[i], step_seconds=steps[i], poll=poll) for i in range(2))
            await asyncio.gather(a.join(), b.join())
            await asyncio.gather(a.train(gap + 3), b.train(gap))
            await asyncio.gather(a.kill(), b.kill())
            warnings += [one.round for one in a.events + b.events if isinstance(one, RoundWaits)]
        return warnings

    assert run_virtual(main, limit_seconds=5000) == []
