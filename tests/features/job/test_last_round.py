"""A finished run has one last round, and every node leaves with it."""

import asyncio
import json
from dataclasses import replace

import pytest
from tests.core.syncer.worlds import World, happened, model_of, same, train_until
from tests.simulation.endings import BY_LENGTH, ON_REQUEST
from tests.simulator.scenarios import Strike, ending_scenario
from tests.simulator.simulator import simulate
from tests.simulator.virtual_time import run_virtual

import gradientmail as gm
from gradientmail.events import EndNotStored, StopIgnored, TaskFailed
from gradientmail.features.job.keys import END, early_stop_key, stop_key
from gradientmail.features.job.seals import SealingExchange
from gradientmail.features.job.stop_reasons import StopReason


def is_stopping(node):
    return lambda: node.learner.run_state().stopping


async def finish(node):
    await train_until(node, is_stopping(node))
    assert await node.close() == ()


async def joined(world, names):
    nodes = [world.node(name) for name in names]
    await asyncio.gather(*(node.join() for node in nodes))
    return nodes


@pytest.mark.parametrize(
    "options", [{}, {"delta_dtype": "F4", "commit_dtype": "F4", "full_every": 4}]
)
def test_a_node_that_evaluates_through_the_end_commits_nothing(options):
    async def main():
        # In long rounds a node keeps a share of its steps, and so has something to hand in.
        world = World(gm.DiLoCo(200, 2, total_samples=8000, flush_on_close=True, **options))
        first, late = await joined(world, "ab")
        await asyncio.gather(finish(first), late.train(350))
        rounds = world.archive.rounds()
        await finish(late)
        assert world.archive.rounds() == rounds
        assert same(model_of(first), model_of(late))

    run_virtual(main)


def test_a_slower_node_hands_in_its_last_steps():
    async def main():
        world = World(gm.DiLoCo.auto(total_samples=1000))
        quick, slow = await joined(world, "ab")

        async def finish_later():
            await train_until(slow, is_stopping(slow))
            await slow.train(3)
            await slow.close()

        await asyncio.gather(finish(quick), finish_later())
        last = quick.node.poller.commit_log.latest
        assert last.part_of("b").local_step == slow.learner.counts.step
        assert same(model_of(quick), model_of(slow))

    run_virtual(main)


def test_a_lone_loop_that_overruns_keeps_its_training_until_it_closes():
    async def main():
        world = World(gm.DiLoCo.auto(total_samples=100))
        (node,) = await joined(world, "a")
        await node.train(200)
        await node.close()
        assert node.node.poller.commit_log.latest.part_of("a").local_step == 200
        rounds = world.archive.rounds()

        (again,) = await joined(world, "a")
        await again.train(200)
        await again.close()
        assert world.archive.rounds() == rounds
        assert same(model_of(node), model_of(again))

    run_virtual(main)


@pytest.mark.parametrize("total", [None, 10**6])
def test_one_node_ends_the_run_for_all(total):
    async def main():
        world = World(gm.DiLoCo.auto(total_samples=total))
        asking, other = await joined(world, "ab")

        async def end_early():
            await asking.train(20)
            await asking.life.end_run()
            await finish(asking)

        await asyncio.gather(end_early(), finish(other))
        assert other.learner.counts.step < 40
        assert same(model_of(asking), model_of(other))
        (later,) = await joined(world, "c")
        assert later.learner.run_state().stopping
        await later.close()

    run_virtual(main)


def test_a_node_that_trains_on_in_a_sealed_run_writes_nothing_but_its_lease():
    async def main():
        world = World(gm.DiLoCo.auto(total_samples=10**6))
        (first,) = await joined(world, "a")
        await first.train(20)
        await first.life.end_run()
        await first.close()
        assert json.loads(world.archive.ever[max(world.archive.now("rounds/"))][0])["sealed"]
        written = set(world.archive.ever)

        (later,) = await joined(world, "b")
        await later.train(50)
        await later.close()
        assert [key for key in world.archive.ever.keys() - written if "leases/" not in key] == []

    run_virtual(main)


def test_an_aggregator_that_meets_a_seal_ends_without_a_failure():
    """No request announces the seal, so only the write of the record can find it."""

    async def main():
        world = World(gm.DiLoCo(4, 2))
        (node,) = await joined(world, "a")
        await SealingExchange(node.mailbox).seal(3)
        await node.train(40)
        assert (node.learner.rounds_seen, node.learner.run_state().stopping) == (2, True)
        assert not happened(node, TaskFailed)
        await node.close()

    run_virtual(main)


def test_an_early_stop_ends_neither_the_other_nodes_nor_the_run():
    async def main():
        world = World(gm.DiLoCo.auto(total_samples=10**6))
        first, second = await joined(world, "ab")
        request = stop_key("round", 1000)
        world.archive.plant(request, b"{}")
        await asyncio.gather(first.train(20), second.train(20))
        await asyncio.gather(first.close(StopReason.EARLY), second.train(20))
        assert not second.learner.run_state().stopping

        await second.close(StopReason.EARLY)
        mark = early_stop_key(world.archive.rounds())
        assert world.archive.now("leases/_") == [mark, request]
        (again,) = await joined(world, "a")
        assert not again.learner.run_state().stopping
        await again.close()

    run_virtual(main)


def test_end_run_warns_in_an_outage_and_otherwise_returns_once_the_request_is_stored():
    async def main():
        world = World(gm.DiLoCo.auto())
        (node,) = await joined(world, "a")
        node.mailbox.connected = False
        await node.life.end_run()
        assert not world.archive.now(END)
        node.mailbox.connected = True
        await node.life.end_run()
        assert len(happened(node, EndNotStored)) == 1
        await node.kill()
        (again,) = await joined(world, "a")
        assert again.learner.run_state().stopping
        await again.close()

    run_virtual(main)


def test_a_loop_is_warned_at_once_when_its_steps_can_no_longer_be_committed():
    async def main():
        world = World(gm.DiLoCo.auto(total_samples=400))
        first, second = await joined(world, "ab")
        await asyncio.gather(
            finish(first), train_until(second, lambda: second.shared_state.stands_by)
        )
        await second.train(3)
        (warning,) = (event for event in second.events if isinstance(event, StopIgnored))
        assert warning.is_over
        assert not any(isinstance(event, StopIgnored) for event in first.events)
        await second.close()

    run_virtual(main)


@pytest.mark.parametrize("how", ["crash before", "crash after", "pause after", "lost after"])
@pytest.mark.parametrize("node", [0, 1], ids=["closer", "follower"])
@pytest.mark.parametrize("plan", [BY_LENGTH, ON_REQUEST], ids=["length", "request"])
@pytest.mark.one_case
def test_a_fault_at_any_store_call_around_the_end_leaves_one_result(plan, node, how):
    calls = simulate(plan).calls_from_end[node]
    assert calls > 5
    for call in range(1, calls + 1):
        struck = replace(plan, strikes=(Strike(node, call, how, "ending"),))
        assert simulate(struck).violations == (), call


@pytest.mark.parametrize("first_seed", range(0, 200, 5))
@pytest.mark.one_case
def test_random_faults_leave_one_result(first_seed):
    for seed in range(first_seed, first_seed + 5):
        assert simulate(ending_scenario(seed)).violations == (), seed
