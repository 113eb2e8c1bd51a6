"""Whole runs under the rules beyond the paper: the start, the momentum, the guard, slow links."""

import asyncio
import json
from dataclasses import replace

import numpy as np
import pytest
from tests.core.syncer.history import check_history, committed_at, manifest, newest, records
from tests.core.syncer.worlds import World, drift, happened, values
from tests.simulator.store import Connection
from tests.simulator.virtual_time import run_virtual
from tests.simulator.world import train_together

from gradientmail import DiLoCo, Spectral, events
from gradientmail.backend import NumpyBackend
from gradientmail.commands.runs.learners import NodeRecords, Rounds, learners_of
from gradientmail.mailbox.memory import MemoryMailbox
from gradientmail.mailbox.wrapped import WrappedMailbox
from gradientmail.node.records import ExtendedRound
from gradientmail.verification import verify

FLUSHING = DiLoCo(sync_every=20, fragments=2, flush_on_close=True)
LINK = Connection(latency_seconds=0.2)


def moving(rate):
    """Adds ``rate(step)`` to every element."""

    def change(model, step):
        for parameter in model.parameters():
            parameter.data += rate(step)

    return change


def times(factor, seed, since=0):
    def change(model, step):
        before = values(model)
        drift(seed)(model, step)
        for name, parameter in model.named_parameters():
            parameter.data += (factor - 1) * (step >= since) * (parameter.data - before[name])

    return change


def moved(world):
    first = committed_at(world.archive, -1)
    last = newest(world.archive)
    return float(np.mean([(last[name] - first[name]).mean() for name in last]))


def train(world, steps):
    run_virtual(lambda: train_together(world.nodes, steps))
    return records(world.archive)


def statuses(world):
    found = [
        ExtendedRound.from_bytes(json.dumps(record).encode()) for record in records(world.archive)
    ]
    rounds = Rounds(found, world.algorithm.fragments)
    return {status.learner: status for status in learners_of(NodeRecords(), rounds, 0.0)}


@pytest.mark.parametrize(("warmup", "least", "most"), [(None, 0.96, 1.0), (0, 0.0, 0.9)])
@pytest.mark.one_case
def test_a_short_run_moves_as_far_as_its_learners(warmup, least, most):
    world = World(replace(FLUSHING, momentum_warmup=warmup, outer_momentum=0.0))
    for name in "ab":
        world.node(name, change=moving(lambda _: 0.01), connection=LINK)
    train(world, 70)
    assert least <= moved(world) / 0.7 <= most
    assert ("format" in manifest(world.archive)["algorithm"]) == (warmup is None)
    assert [node.learner.run_state().samples_seen for node in world.nodes] == [2 * 70 * 8] * 2


@pytest.mark.full_size
def test_after_a_drop_of_the_rate_the_momentum_does_not_run_on():
    world = World(replace(FLUSHING, momentum_warmup=2))
    for name in "ab":
        world.node(name, change=moving(lambda step: 0.01 if step < 200 else 0.0001))
    train(world, 400)
    before, after = (committed_at(world.archive, number)["b.weight"][0] for number in (23, 37))
    assert after - before < 0.1  # the old momentum would add over 3
    check_history(world.archive)


@pytest.mark.parametrize(
    ("factor", "steps", "is_named"), [(8, 250, False), (8, 500, True), (100, 250, True)]
)
@pytest.mark.full_size
def test_a_newcomer_is_scaled_and_named_only_if_its_deltas_stay_long_or_are_huge(
    factor, steps, is_named
):
    world = World(replace(FLUSHING, sync_every=100))
    old = world.node("old", change=drift(0))
    new = world.node("new", change=times(factor, 7))

    async def life(node, delay, count):
        await asyncio.sleep(delay)
        await node.join()
        await node.train(count)
        await node.kill()

    async def run():
        await asyncio.gather(life(old, 0, 1000 + steps), life(new, 1000, steps))

    run_virtual(run)
    assert b'"scale"' in b"".join(data for data, *_ in world.archive.ever.values())
    assert bool(happened(old, events.DeltaTooLong)) == is_named
    assert bool(statuses(world)["new"].scaled) == is_named


@pytest.mark.parametrize(("healthy", "dtype"), [(1, None), (3, None), (3, "F4")])
@pytest.mark.one_case
def test_a_sick_learner_is_left_out_named_once_and_verify_recomputes_it(healthy, dtype):
    world = World(replace(FLUSHING, delta_dtype=dtype))
    for number in range(healthy):
        world.node(f"n{number}")
    world.node("sick", change=times(1000, 9, since=45), step_seconds=1.05)
    found = train(world, 200)
    parts = [part for record in found for part in record["participants"]]
    assert {part["learner"] for part in parts if "scale" in part} == {"sick"}
    assert max(abs(array).max() for array in newest(world.archive).values()) < 10
    for node in world.nodes:
        assert [event.learner for event in happened(node, events.DeltaTooLong)] == ["sick"]
    sick = statuses(world)["sick"]
    assert sick.scaled > 10
    assert sick.merged_share == pytest.approx(0.3, abs=0.06)
    assert world.nodes[-1].learner.counts.merged_share() == pytest.approx(0.3, abs=0.06)
    assert verified(world).recomputed == len(found)
    assert verified(world).violations == ()


def verified(world, change=lambda key, data: data):
    async def run():
        box = MemoryMailbox()
        for key, (data, *_) in world.archive.ever.items():
            if not key.startswith("leases/"):
                await box.put_if_absent(key, change(key, data))
        return await verify(box, backend=NumpyBackend(), swept=False)

    return asyncio.run(run())


@pytest.mark.parametrize("healthy", [1, 3])
@pytest.mark.one_case
def test_a_long_delta_is_scaled_and_verify_checks_length_scale_and_momentum(healthy):
    world = World(replace(FLUSHING, momentum_warmup=1))
    for number in range(healthy):
        world.node(f"n{number}", change=moving(lambda _: 0.01))
    world.node("quick", change=moving(lambda _: 5.12))
    train(world, 100)
    found = check_history(world.archive)
    assert found[4]["participants"][-1]["scale"] == pytest.approx(1 / 8, rel=0.1)
    assert verified(world).violations == ()
    for member in (b'"scale":', b'"length":', b'"momentum":'):

        def damaged(key, data, member=member):
            return (
                data.replace(member + b"0.", member + b"0.0")
                if key == "rounds/0000000004.json"
                else data
            )

        assert {violation.invariant for violation in verified(world, damaged).violations} == {
            "commits"
        }


@pytest.mark.parametrize("nodes", [2, 3])
@pytest.mark.one_case
def test_verify_recomputes_a_spectral_run(nodes):
    worlds = World(FLUSHING), World(replace(FLUSHING, merge=Spectral()))
    for world in worlds:
        for number in range(nodes):
            world.node(f"n{number}")
        found = train(world, 50)
        assert (verified(world).recomputed, verified(world).violations) == (len(found), ())
    assert not np.allclose(*(newest(world.archive)["a.weight"] for world in worlds), atol=0.01)


@pytest.mark.full_size
def test_learners_that_all_change_together_are_healthy():
    world = World(FLUSHING)
    for number in range(2):
        world.node(f"n{number}", change=times(100, number, since=60))
    assert not [
        1 for record in train(world, 150) for part in record["participants"] if "scale" in part
    ]


def test_deltas_can_be_weighted_by_their_samples():
    world = World(replace(FLUSHING, weights="samples", outer_momentum=0.0, outer_lr=1.0))
    world.node("large", samples=32, change=moving(lambda _: 0.01))
    world.node("small", samples=8, change=moving(lambda _: 0.02))
    first = train(world, 10)[0]
    assert [part["weight"] for part in first["participants"]] == [320, 80]
    assert moved(world) == pytest.approx(0.12, rel=1e-4)
    assert verified(world).violations == ()


def slow_world(up, down, algorithm=FLUSHING):
    """Rounds take 10 s. The third node needs ``up`` and ``down`` seconds for a payload."""

    class Slow(WrappedMailbox):
        async def around(self, call, act):
            if call.key.startswith(("blobs/snapshots", "blobs/rounds")):
                await asyncio.sleep({"put_if_absent": up, "get": down}.get(call.operation, 0))
            return await act()

    world = World(replace(algorithm, sync_every=40, fragments=4))
    world.node("a"), world.node("b"), world.node("home", wrap=Slow)
    began = []

    async def life(node, delay):
        await asyncio.sleep(delay)
        await node.join()
        start = node.clock.now()
        await node.train(1000)
        began.append(node.clock.now() - start)
        await node.close()

    async def run():
        await asyncio.gather(*map(life, world.nodes, (0, 0, 2)))

    run_virtual(run)
    assert began[:2] == pytest.approx([1000] * 2) or algorithm.overlap_steps
    return world, {name: status.merged_share for name, status in statuses(world).items()}, began


@pytest.mark.parametrize(("up", "down"), [(15, 0), (30, 0), (15, 15), (2, 15)])
@pytest.mark.full_size
def test_most_steps_of_a_slow_link_are_merged_and_nobody_waits(up, down):
    world, shares, _ = slow_world(up, down)
    assert min(shares.values()) > 0.5
    assert max(record["grace_seconds"] for record in check_history(world.archive)) <= 40.01
    assert not happened(world.nodes[1], events.TookOver)[:-1]


@pytest.mark.full_size
def test_a_hopeless_link_does_not_stretch_the_rounds():
    world, shares, _ = slow_world(100, 0)
    assert len(records(world.archive)) > 90
    assert shares["a"] > 0.8


@pytest.mark.full_size
def test_with_overlap_steps_nobody_waits_for_a_slow_link():
    world, _, seconds = slow_world(15, 0, replace(FLUSHING, overlap_steps=12))
    assert seconds[0] < 1050
    assert not any("awaited" in record for record in records(world.archive))


@pytest.mark.parametrize("is_replaced", [False, True])
@pytest.mark.full_size
def test_one_warning_says_that_the_run_goes_on_without_a_learner(is_replaced):
    world = World(FLUSHING)
    stays = world.node("a")
    leaves = world.node("b")
    comes = world.node("c")

    async def leave():
        await train_together([leaves], 100)
        await train_together([comes] * is_replaced, 300)

    async def run():
        await asyncio.gather(train_together([stays], 400), leave())

    run_virtual(run)
    told = [
        (event.learner, round(event.share, 1)) for event in happened(stays, events.TrainsWithout)
    ]
    assert told == [("b", 0.5)] * (not is_replaced)
