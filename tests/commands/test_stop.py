"""``gradientmail stop``: all learners end with one model, and the run can go on later."""

import asyncio
import time
from pathlib import Path

import numpy as np
import pytest
from tests.commands.histories import history, plant
from tests.core.syncer.worlds import World, drift, happened
from tests.session.models import QUICK
from tests.simulator.store import Connection
from tests.simulator.virtual_time import run_virtual

import gradientmail as gm
from gradientmail.commands.base import find_run
from gradientmail.commands.stop import TOO_NEAR, stop
from gradientmail.core.exchange import layout
from gradientmail.core.exchange.records import Beat
from gradientmail.features.departures.keys import JournalKey, journal_key
from gradientmail.features.job.keys import STOPS, parse_stop_key, stop_key
from gradientmail.node.records import ExtendedExchange, ExtendedManifest


def requests():
    keys = (path.relative_to("run").as_posix() for path in Path("run", STOPS).glob("*"))
    return [parse_stop_key(key) for key in keys]


@pytest.mark.parametrize("latency", [0.01, 0.4], ids=["commits in time", "commits a round late"])
@pytest.mark.parametrize("when", [{}, {"at_round": 20}, {"at_samples": 2000}], ids=str)
@pytest.mark.one_case
def test_all_learners_end_at_the_same_round(when, latency):
    async def life(node):
        while node.learner.rounds_seen < (node.shared_state.job.stop_round or 10**9):
            await node.train(1)
        await node.train(3)
        await node.close()

    async def run():
        world = World(gm.DiLoCo(8, 2))
        link = Connection(latency)
        nodes = [
            world.node(name, connection=link, change=drift(i), step_seconds=1 + i / 5)
            for i, name in enumerate("abc")
        ]
        await asyncio.gather(*(node.join() for node in nodes))
        lives = asyncio.gather(*map(life, nodes))
        await asyncio.sleep(40)
        exchange = ExtendedExchange(world.store.view())
        said = await stop(exchange, await find_run(exchange, ""), **when)
        await lives
        return said, [node.learner for node in nodes]

    said, learners = run_virtual(run, limit_seconds=6000)
    (last,) = {learner.rounds_seen for learner in learners}
    if "at_samples" in when:
        assert 2000 <= 8 * sum(learner.counts.step for learner in learners) < 3000
    else:
        assert said.endswith(f"after round {last}")


def session():
    algorithm = gm.DiLoCo(2, 1, overlap_steps=0)
    return gm.Session({"w": np.ones(3, np.float32)}, "run", algorithm=algorithm, **QUICK)


def test_a_loop_that_stays_goes_on_and_so_does_a_restart(cli):
    session().close()
    assert "--cancel" in cli("stop run --at-round 3").out  # nobody trains yet
    with session() as first:
        while not first.stopping:
            first.step(samples=5)
        assert first.rounds_seen == 3
        for _ in range(4):
            first.step(samples=5)
        assert first.rounds_seen == 5
    assert cli("status run").status == 0
    with session() as second:
        for _ in range(4):
            second.step(samples=5)
        assert (second.stopping, second.rounds_seen) == (False, 7)
    assert cli("verify run --backend none").status == 0


@pytest.mark.parametrize(
    ("ago", "step_seconds", "rounds"),
    [
        (lambda back: 10 * back, 0.02, 6),
        (lambda back: 0.21 * back, 0.02, 17),
        (lambda back: 0.21 * back + 60 * (back > 2), 0.02, 17),
        (lambda back: 0.01 * back, 1.0, 6),
    ],
    ids=["slow rounds", "quick rounds", "after a pause", "after a flush"],
)
def test_by_default_nodes_get_four_rounds_and_three_seconds(ago, step_seconds, rounds, cli):
    history(10, ago=ago, step_seconds=step_seconds)
    assert cli("stop run").status == 0
    assert requests() == [("round", 9 + rounds)]


@pytest.mark.parametrize(
    ("first", "second", "request_left", "is_late"),
    [
        ("--cancel", "--at-round 11", ("round", 11), True),
        ("--cancel", "--at-samples 1700", ("samples", 1700), True),
        ("--at-round 11", "", ("round", 11), False),
        ("--at-round 11", "--cancel", None, True),
        ("--at-round 11", "--at-round 500", ("round", 500), True),
        ("--at-round 500", "", ("round", 15), False),
        ("--at-round 500", "--at-samples 1M", ("samples", 10**6), False),
        ("--at-round 500", "--cancel", None, False),
    ],
)
@pytest.mark.one_case
def test_a_request_replaces_the_one_before(first, second, request_left, is_late, cli):
    history(10)  # 1,600 samples
    assert cli(f"stop run {first}").status == 0
    ended = cli(f"stop run {second}")
    assert (ended.status, TOO_NEAR in ended.out) == (0, is_late)
    assert requests() == ([request_left] if request_left else [])


@pytest.mark.parametrize("flag", ["--at-round 9", "--at-samples 1600", "--at-samples 1e40"])
def test_a_stop_that_the_run_cannot_reach_is_refused(flag, cli):
    history(10)
    assert (cli(f"stop run {flag}").status, requests()) == (2, [])


def test_a_run_without_counts_of_samples_stops_only_by_round(recorded, cli):
    assert [cli(f"stop run {x}").status for x in ("--at-samples 1M", "--at-round 99")] == [2, 0]


def test_a_request_that_cannot_be_written_leaves_the_older_one(cli, monkeypatch):
    async def refuse(*_):
        raise gm.MailboxRefused("no room")

    history(0)
    assert cli("stop run --at-round 5").status == 0
    monkeypatch.setattr(gm.FilesystemMailbox, "put_if_absent", refuse)
    assert (cli("stop run --at-round 9").status, requests()) == (1, [("round", 5)])


@pytest.mark.parametrize("is_restarted", [False, True])
def test_only_a_loop_that_ignores_a_stop_is_said_to(is_restarted, cli):
    history()
    plant(stop_key("round", 5), b"{}")
    run_id = ExtendedManifest.from_bytes(Path("run", layout.MANIFEST).read_bytes()).run_id
    join = JournalKey(8 if is_restarted else 0, 0, "a", "joined", "0" * 16)
    plant(journal_key(run_id, join), b"{}")
    plant(layout.beat_key("a", 1), Beat(join.token, at=time.time()).to_bytes())
    assert ("ignores session.stopping" in cli("status run").out) != is_restarted


def test_a_node_that_resumes_a_stopped_run_hears_of_no_stop():
    async def main():
        world = World(gm.DiLoCo(4, 2))
        first = world.node("a")
        await first.join()
        world.archive.plant(stop_key("round", 3), b"{}")
        await first.train(20)
        await first.close()
        again = world.node("a")
        await again.join()
        await again.train(20)
        await again.close()
        return [happened(node, gm.events.StopRequested) for node in (first, again)]

    assert run_virtual(main) == [[gm.events.StopRequested(round=3)], []]
