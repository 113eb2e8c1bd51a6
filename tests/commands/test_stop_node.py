"""Nodes whose steps are not merged: by ``gradientmail stop --node``, or by the guard."""

import asyncio
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from tests.commands.histories import history
from tests.core.syncer.history import records
from tests.core.syncer.worlds import World, happened
from tests.features.clipping.test_guard import OPTIONS, live, wanderer
from tests.features.timing.test_period import Fleet, link
from tests.simulator.virtual_time import run_virtual

import gradientmail as gm
from gradientmail.commands.base import find_run
from gradientmail.commands.runs.problems import problems_of
from gradientmail.commands.runs.state import read_status
from gradientmail.commands.stop import stop_node
from gradientmail.core.exchange import layout
from gradientmail.features.job.keys import OUT
from gradientmail.features.metrics.evaluations import EvaluationLog
from gradientmail.features.metrics.fields import mean_loss
from gradientmail.node.records import ExtendedExchange, ExtendedRound

RUNS = {
    "plain": gm.DiLoCo(8, 2),
    "lockstep": gm.DiLoCo(8, 2, quorum_size=3, overlap_steps=0),
    "thin": gm.DiLoCo.auto(sync_every=8, fragments=2, full_every=4),
}


@pytest.mark.parametrize("options", RUNS)
@pytest.mark.parametrize("role", ["closer", "follower", "follower of 0.4.0"])
@pytest.mark.one_case
def test_a_node_that_trains_on_is_not_merged_until_the_request_is_cancelled(role, options):
    async def main():
        world = World(RUNS[options])
        nodes = [world.node(name) for name in "abc"]
        await asyncio.gather(*(node.join() for node in nodes))
        training = asyncio.gather(*(node.train(10_000) for node in nodes))
        await asyncio.sleep(30)
        own = next(
            member for member in nodes if bool(member.node.aggregator.claim) == (role == "closer")
        )
        if is_old := "0.4.0" in role:
            poller = own.node.poller
            observe = own.node.poller.observe_leases
            poller.observe_leases = lambda keys: observe([x for x in keys if OUT not in x])
        exchange = ExtendedExchange(world.store.view())
        name = own.settings.learner
        for cancel, expected in ((False, set("abc") - {name}), (True, set("abc"))):
            before = len(records(world.archive))
            await stop_node(exchange, await find_run(exchange, ""), name, cancel=cancel)
            await asyncio.sleep(60)
            later = records(world.archive)[before + 4 :]
            assert len(later) >= 8
            assert all(
                {x["learner"] for x in record["participants"]} == expected for record in later
            )
            stopping = [member for member in nodes if member.learner.run_state().stopping]
            assert stopping == ([] if cancel or is_old else [own])
            assert cancel or own.node.aggregator.claim is None
        assert not happened(own, gm.events.LearnerMissing) or is_old
        assert not any(happened(member, gm.events.TrainsWithout) for member in nodes)
        training.cancel()
        await asyncio.gather(training, *(node.kill() for node in nodes), return_exceptions=True)

    run_virtual(main, limit_seconds=1000)


def test_the_only_node_ends_with_the_commit_and_stays_out_after_a_restart(cli):
    model = {"w": np.zeros(3, np.float32)}
    events = []
    options = {"algorithm": gm.DiLoCo.auto(sync_every=2, overlap_steps=0), "learner_id": "a"}
    with gm.Session(model, "run", callbacks=[events.append], **options) as session:
        assert "No other node" in cli("stop run --node a").out
        while not session.stopping:
            model["w"] += 1
            session.step(samples=1)
    kinds = {type(event) for event in events}
    assert kinds.isdisjoint({gm.events.GaveUp, gm.events.StepsDropped, gm.events.NothingShared})
    assert gm.events.TakenOut in kinds
    last = gm.align(committed := {"w": np.zeros(3, np.float32)}, "run")
    with gm.Session(model, "run", **options) as again:
        assert again.stopping
        for _ in range(10):
            model["w"] += 1
            again.step(samples=1)
    assert (again.rounds_seen, list(model["w"])) == (last, list(committed["w"]))
    assert cli("verify run").status == cli("stop run --node a --cancel").status == 0
    with gm.Session(model, "run", **options) as again:
        assert not again.stopping


def test_requests_for_nodes_and_for_the_run_leave_each_other_alone(cli):
    history()
    for flags in ("--node a", "--node b", "--cancel", "--at-round 99", "--node a --cancel"):
        assert cli(f"stop run {flags}").status == 0
    found = cli("status run --json").json
    assert [learner["state"] for learner in found["status"]["learners"]] == ["live", "out"]
    assert (found["status"]["stop"], found["problems"]) == (["round", 99], [])


@pytest.mark.parametrize("name", ["c", "../B"])
def test_an_unknown_name_lists_the_known_ones(name, cli):
    history(live="a")
    ended = cli(f"stop run --node {name}")
    assert (ended.status, "a, b" in ended.err, Path("run", OUT).exists()) == (2, True, False)


@pytest.mark.full_size
def test_a_node_that_the_guard_leaves_out_uses_up_no_samples_and_stays_a_problem():
    world = World(replace(OPTIONS, total_samples=8 * 300))
    wanderer(world, "good", lambda _: 0.01)
    wanderer(world, "hot", lambda _: 1.0)
    live(world, (0, 300), (0, 300))
    first = records(world.archive)[6]
    last = records(world.archive)[26]
    steps = last["participants"][0]["local_step"] - first["participants"][0]["local_step"]
    assert last["samples"] - first["samples"] == 8 * steps

    async def look():
        exchange = ExtendedExchange(world.archive)
        return await read_status(exchange, await find_run(exchange, ""), 0.0)

    status = asyncio.run(look())
    assert (status.progress, ["hot" in problem.text for problem in problems_of(status, 0.0)]) == (
        1,
        [True],
    )


@pytest.mark.full_size
def test_the_evaluations_of_a_node_that_is_left_out_do_not_count_for_the_run():
    async def evaluating(node, steps):
        await node.join()
        await node.train(steps)
        node.learner.metrics.note({"held_out_loss": steps})
        await node.train(300 - steps)
        await node.close()

    async def main():
        await asyncio.gather(*map(evaluating, world.nodes, (150, 200)))
        return await EvaluationLog(world.archive, world.nodes[0].node.exchange.run_id).summary()

    world = World(OPTIONS)
    wanderer(world, "good", lambda _: 0.01)
    wanderer(world, "hot", lambda _: 1.0)
    assert [(evaluation.learner, evaluation.value) for evaluation in run_virtual(main)] == [
        ("good", 150)
    ]


def test_the_loss_of_a_node_that_is_left_out_does_not_count_for_the_run():
    history(1)
    record = ExtendedRound.from_bytes(Path("run", layout.round_key(0)).read_bytes())
    good, hot = record.participants
    hot = replace(hot, scale=0.0, metrics=(("loss", 50.0),))
    assert mean_loss([replace(record, participants=(good, hot))]) == 3.0


@pytest.mark.full_size
def test_a_node_that_misses_most_rounds_counts_by_the_fragments_that_it_reaches():
    fleet = Fleet(*[link()] * 4, poll=1.0, steps=[4.0, 4.0, 4.0, 41.0])
    first, *later = fleet.run(1000)[-30:]
    slow = [part.tokens // 4 for record in later if (part := record.part_of("n3"))]
    quick = zip(first.participants[:3], later[-1].participants, strict=False)
    others = sum((b.local_step - a.local_step) * b.tokens // b.steps for a, b in quick)
    assert later[-1].samples - first.samples - others == sum(slow) > 0
