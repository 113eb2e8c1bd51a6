"""``gradientmail verify``: recorded runs, damaged ones, live ones; it writes nothing."""

import asyncio
import os
import sys
from dataclasses import fields
from pathlib import Path

import numpy as np
import pytest
from tests.commands.histories import plant
from tests.core.exchange.wire import RUNS
from tests.core.syncer.worlds import World
from tests.recordings import GOLDEN
from tests.simulator.store import Connection
from tests.simulator.virtual_time import run_virtual

import gradientmail as gm
from gradientmail.backend import NumpyBackend
from gradientmail.commands.verify import REMEDIES, check
from gradientmail.core.exchange import layout
from gradientmail.verification import INVARIANTS, Report


def times():
    return {path: path.stat().st_mtime_ns for path in Path().rglob("*")}


@pytest.mark.parametrize("run", RUNS)
def test_a_recorded_run_holds_and_every_commit_is_computed_again(run, cli):
    ended = cli(f"verify {GOLDEN / run} --json")
    assert ended.json.keys() == {"url", "backend", "holds", *(x.name for x in fields(Report))}
    assert (ended.status, ended.json["holds"], ended.json["strays"]) == (0, True, [])
    assert ended.json["recomputed"] == ended.json["rounds"] > 4


def test_damage_is_reported_with_its_key_and_advice_and_nothing_is_written(recorded, cli):
    payload = min(recorded.glob("blobs/rounds/0000000004/*"))
    payload.write_bytes(payload.read_bytes()[:-1] + b"\x7f")
    (recorded / "rounds/0000000003.json").unlink()
    plant("rounds/notes.txt", b"not ours")
    keys = {"payloads": payload.relative_to(recorded).as_posix(), "records": layout.round_key(3)}
    before = times()
    text = cli("verify run")
    found = cli("verify run --json")
    assert (text.status, found.status, times()) == (1, 1, before)
    assert {row["invariant"]: row["key"] for row in found.json["violations"]} == keys
    assert found.json["strays"] == ["rounds/notes.txt"]
    for row in found.json["violations"]:
        assert all(row[part] in text.out for part in ("key", "detail", "what_to_do"))
    assert REMEDIES.keys() == INVARIANTS.keys()


@pytest.mark.parametrize(
    ("name", "status"),
    [
        ("0000000003.sync-conflict-20300101-120000-ABCDEFG.json", 1),
        ("0000000003 (conflicted copy).json", 1),
        ("0000000003-LAPTOP.json", 1),
        ("0000000003.json.1", 1),
        ("00000000031.json", 0),
        ("._0000000003.json", 0),
        ("3.json", 0),
    ],
)
@pytest.mark.one_case
def test_a_second_copy_of_a_record_is_a_violation(name, status, recorded, cli):
    plant(f"rounds/{name}", (recorded / layout.round_key(3)).read_bytes())
    ended = cli("verify run --backend none --since 7 --json")
    found = [(row["invariant"], row["key"]) for row in ended.json["violations"]]
    assert (ended.status, found) == (status, [("records", f"rounds/{name}")] * status)


def test_a_huge_object_beyond_the_last_round_is_one_violation_and_is_not_read(recorded, cli):
    plant(key := layout.round_key(10**10 - 1), b"")
    os.truncate(recorded / key, 2**40)
    assert [row["key"] for row in cli("verify run --json").json["violations"]] == [key]


def test_many_violations_are_summed_up(recorded, cli):
    for number in range(100, 200):
        plant(layout.round_key(number), b"")
    out = cli("verify run --backend none").out
    assert out.count("\n") < 20
    assert all(part in out for part in ("0000000100", "90 more", "0000000199"))


@pytest.mark.parametrize(("since", "rounds"), [(4, 5), (9999, 1)])
def test_flags_limit_the_rounds_and_turn_off_the_arithmetic(since, rounds, recorded, cli):
    found = cli(f"verify run --since {since} --backend none --json").json
    assert (found["holds"], found["rounds"], found["recomputed"]) == (True, rounds, 0)
    assert "without arithmetic" in cli("verify run --backend none").out


def test_a_backend_that_is_not_installed_is_named(recorded, cli, monkeypatch):
    monkeypatch.delitem(sys.modules, "gradientmail.backend.mlx", raising=False)
    monkeypatch.setitem(sys.modules, "mlx.core", None)
    ended = cli("verify run --backend mlx")
    assert (ended.status, "pip install" in ended.err) == (1, True)


@pytest.mark.full_size
def test_a_live_run_is_read_again_and_again_without_a_false_alarm():
    """At every moment of a run of three nodes, with sweeps and commits between any two reads."""

    async def main():
        world = World(gm.DiLoCo(sync_every=4, fragments=2), seed=3)
        nodes = [world.node(name) for name in "abc"]
        for node in nodes:
            await node.join()
        training = asyncio.gather(*(node.train(60) for node in nodes))
        looks = 0
        while not training.done():
            link = Connection([0.0, 0.03, 0.3][looks % 3])
            report = await check(world.store.view(link), NumpyBackend(), pause=0.5)
            assert report.holds, report.violations
            looks += 1
        for node in nodes:
            await node.close()
        return looks

    assert run_virtual(main, limit_seconds=900) >= 5


def test_a_run_that_could_never_delete_has_leftovers_and_is_not_checked_whole():
    class Keeps(gm.MemoryMailbox):
        async def delete(self, keys):
            pass

    box = Keeps()
    model = {"w": np.zeros(2, np.float32)}
    algorithm = gm.DiLoCo(1, 1, overlap_steps=0)
    with gm.Session(model, box, algorithm=algorithm, poll_interval=0.002) as session:
        for _ in range(30):
            session.step(samples=1)
    report = asyncio.run(check(box, None, pause=0))
    assert [violation.invariant for violation in report.violations] == ["leftovers"]
    assert 0 < report.payloads < 15
