"""``gradientmail stop``: all learners end with one model, and the run can go on later."""

import asyncio
import os
import time
from types import SimpleNamespace

import numpy as np
import pytest
from tests.node.worlds import World, drift
from tests.session.models import QUICK

import gradientmail as gm
from gradientmail.commands import main
from gradientmail.exchange import layout
from gradientmail.exchange.records import Beat
from gradientmail.operations.status import _beats, read_status
from gradientmail.operations.stop import stop
from gradientmail.run import read_run
from gradientmail.testing.simulated import Connection
from gradientmail.testing.virtual_time import run_virtual
from gradientmail.verification.reading import reading_exchange


@pytest.mark.each_value
@pytest.mark.parametrize("latency", [0.01, 0.4], ids=["commits in time", "commits a round late"])
@pytest.mark.parametrize("when", [{}, {"at_round": 30}, {"at_samples": 4000}], ids=str)
def test_all_end_at_one_round(when, latency):
    async def life(node):
        while node.learner.rounds_seen < (node.handoff.stop_round or 10**9):
            await node.train(1)
        await node.train(3)
        await node.close()

    async def run():
        world = World(gm.DiLoCo(8, 2))
        nodes = [
            world.node(
                name, connection=Connection(latency), change=drift(i), step_seconds=1 + i / 5
            )
            for i, name in enumerate("abc")
        ]
        await asyncio.gather(*(node.join() for node in nodes))
        lives = asyncio.gather(*map(life, nodes))
        await asyncio.sleep(40)
        exchange = nodes[0].node.exchange
        said = await stop(exchange, read_run(await exchange.manifest()), **when)
        await lives
        return said, [node.learner for node in nodes]

    said, learners = run_virtual(run, limit_seconds=6000)
    (last,) = {one.rounds_seen for one in learners}
    if "at_samples" in when:
        assert 4000 <= 8 * sum(one.local_step for one in learners) < 5000
    else:
        assert said == f"the learners end after round {last}"


def session_in(run):
    algorithm = gm.DiLoCo(2, 1, overlap_steps=0)
    return gm.Session({"w": np.ones(3, np.float32)}, run, algorithm=algorithm, **QUICK)


def test_a_loop_that_stays_goes_on_and_so_does_a_restart(tmp_path):
    session_in(tmp_path).close()
    assert main(["stop", str(tmp_path), "--at-round", "3"]) == 0
    with session_in(tmp_path) as session:
        while not session.stopping:
            session.step(samples=5)
        assert session.rounds_seen == 3
        for _ in range(4):
            session.step(samples=5)
        assert session.rounds_seen == 5
    assert main(["status", str(tmp_path)]) == 0
    with session_in(tmp_path) as session:
        for _ in range(4):
            session.step(samples=5)
        assert (session.stopping, session.rounds_seen) == (False, 7)
    assert main(["verify", str(tmp_path), "--backend", "none"]) == 0


def test_a_request_can_be_taken_back(tmp_path, capsys):
    session_in(tmp_path).close()
    for flag in ("--at-round=1", "--cancel", "--cancel"):
        assert main(["stop", str(tmp_path), flag]) == 0
    out = capsys.readouterr().out.splitlines()
    assert out[1:] == ["the request is withdrawn", "nobody has asked the run to stop"]
    with session_in(tmp_path) as session:
        for _ in range(8):
            session.step(samples=5)
        assert not session.stopping
    for flag in ("--at-round=0", "--at-tokens=40", "--at-tokens=1e40"):
        assert main(["stop", str(tmp_path), flag]) == 2


def test_where_no_run_is(tmp_path):
    assert main(["stop", str(tmp_path)]) == 1
    assert list(tmp_path.iterdir()) in ([], [tmp_path / ".tmp"])


def test_a_request_that_cannot_be_written_leaves_the_older_one(tmp_path, monkeypatch):
    async def refuse(*_):
        raise gm.MailboxRefused("no room")

    session_in(tmp_path).close()
    for number in "455":
        assert main(["stop", str(tmp_path), "--at-round", number]) == 0
    monkeypatch.setattr(gm.FilesystemMailbox, "put_if_absent", refuse)
    assert main(["stop", str(tmp_path), "--at-round", "9"]) != 0
    keys = asyncio.run(gm.FilesystemMailbox(tmp_path).list(layout.STOPS))
    assert list(keys) == [layout.stop_key("round", 5)]


def test_the_log_says_why_a_restarted_loop_stops(tmp_path, caplog):
    model, algorithm = {"w": np.zeros(2, np.float32)}, gm.DiLoCo(1, 1, overlap_steps=0)
    gm.Session(model, tmp_path, algorithm=algorithm).close()
    assert main(["stop", str(tmp_path), "--at-round", "3"]) == 0
    with caplog.at_level("INFO"), gm.Session(model, tmp_path, poll_interval=0.002) as session:
        while not session.stopping:
            session.step(samples=1)
    assert caplog.text.count("asked to stop after round 3") == 1
    assert "--cancel" in caplog.text


@pytest.mark.parametrize(("number", "warns"), [(2, True), (500, False)])
def test_a_round_that_is_too_near_for_all_learners_gets_a_warning(tmp_path, capsys, number, warns):
    model, algorithm = {"w": np.zeros(2, np.float32)}, gm.DiLoCo(1, 1, overlap_steps=0)
    with gm.Session(model, tmp_path, algorithm=algorithm, poll_interval=0.002) as session:
        session.step(samples=1)
        assert main(["stop", str(tmp_path), f"--at-round={number}"]) == 0
    assert ("different models" in capsys.readouterr().out) == warns


def test_a_request_to_a_run_without_learners_says_so(tmp_path, capsys):
    gm.Session({"w": np.zeros(2, np.float32)}, tmp_path).close()
    assert main(["stop", str(tmp_path)]) == 0
    assert "No learner is in the run now" in capsys.readouterr().out


def test_the_leases_of_killed_learners_do_not_count(tmp_path, capsys):
    gm.Session({"w": np.zeros(2, np.float32)}, tmp_path).close()
    box = gm.FilesystemMailbox(tmp_path)
    for name, at, is_empty in (("killed", time.time() - 3600, True), ("live", time.time(), False)):
        asyncio.run(box.put_if_absent(layout.beat_key(name, 1), Beat(at=at).to_bytes()))
        assert main(["stop", str(tmp_path)]) == 0
        assert ("no learner has given a sign" in capsys.readouterr().out) == is_empty


@pytest.mark.parametrize("dead", [0, 70])
def test_an_unread_lease_is_not_called_silent(tmp_path, dead):
    """The last commit is ten minutes old, and its learner still renews its lease."""
    options = {"algorithm": gm.DiLoCo(1, 1, overlap_steps=0), "learner_id": "z", **QUICK}
    with gm.Session({"w": np.zeros(2, np.float32)}, tmp_path, **options) as session:
        session.step(samples=1)
    box, now = gm.FilesystemMailbox(tmp_path), time.time() + 600
    for name, at in (("z", now), *((f"n{i}", now - 900) for i in range(dead))):
        asyncio.run(box.put_if_absent(layout.beat_key(name, 1), Beat(at=at).to_bytes()))
    status = asyncio.run(read_status(reading_exchange(box), now))
    assert status.learners[-1].state == "live"


def test_a_restarted_job_is_seen_beside_many_dead_learners(tmp_path):
    old = [SimpleNamespace(learner=f"dead-{i}") for i in range(70)]
    box, now = gm.FilesystemMailbox(tmp_path), time.time()
    for name, at in (("new", now), *((one.learner, now - 900) for one in old)):
        asyncio.run(box.put_if_absent(layout.beat_key(name, 1), Beat(at=at).to_bytes()))
    keys, record = asyncio.run(box.list("")), SimpleNamespace(closed_at=now - 900, participants=old)
    leases = asyncio.run(_beats(reading_exchange(box), keys, [record], now))
    assert leases["new"].at == pytest.approx(now, abs=1)


@pytest.mark.parametrize(
    ("first", "second", "said"),
    [
        (["--at-round=12"], [], "end after round 12"),
        (["--at-round=12"], ["--cancel"], "may end there"),
        (["--at-tokens=110"], ["--cancel"], "may end there"),
        (["--at-round=12"], ["--at-round=5000"], "may end there"),
        (["--cancel"], ["--at-tokens=110"], "may go past it"),
        (["--at-round=5000"], ["--cancel"], None),
        (["--at-round=5000"], ["--at-tokens=1e6"], None),
    ],
)
def test_a_request_that_changes_near_its_round(tmp_path, capsys, first, second, said):
    with session_in(tmp_path) as session:
        for _ in range(20):  # ten rounds, 100 samples
            session.step(samples=5)
    assert main(["stop", str(tmp_path), *first]) == 0
    capsys.readouterr()
    assert main(["stop", str(tmp_path), *second]) == 0
    out = capsys.readouterr().out
    assert said in out if said else " may " not in out


@pytest.mark.parametrize(("second", "said"), [([], "the next job"), (["--cancel"], "have ended")])
def test_a_change_after_the_stop_round_says_that_it_comes_late(tmp_path, capsys, second, said):
    session_in(tmp_path).close()
    assert main(["stop", str(tmp_path), "--at-round=3"]) == 0
    with session_in(tmp_path) as session:
        while not session.stopping:
            session.step(samples=5)
        capsys.readouterr()
        assert main(["stop", str(tmp_path), *second]) == 0
    assert said in capsys.readouterr().out


def test_every_node_can_list_a_request_made_with_a_strict_umask(tmp_path):
    """The nodes may run as another user, and cannot poll if they cannot list that folder."""
    session_in(tmp_path / "run").close()
    (tmp_path / "run").chmod(0o700)
    before = os.umask(0o077)
    try:
        assert main(["stop", str(tmp_path / "run")]) == 0
    finally:
        os.umask(before)
    assert (tmp_path / "run" / layout.STOPS).stat().st_mode & 0o777 == 0o755


def test_rounds_that_wait_for_a_dead_learner_do_not_put_the_stop_off():
    async def run():
        world = World(gm.DiLoCo(8, 2))
        a, b = (world.node(name, change=drift(1), step_seconds=0.2) for name in "ab")
        await asyncio.gather(a.join(), b.join())
        await asyncio.gather(a.train(300), b.train(40))
        exchange, newest = a.node.exchange, a.node.watch.next_round - 1
        return newest, await stop(exchange, read_run(await exchange.manifest()))

    newest, said = run_virtual(run, limit_seconds=6000)
    assert said.startswith(f"the learners end after round {newest + 6}")
