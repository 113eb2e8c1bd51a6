"""The race's arithmetic, and the padding of its payloads."""

import asyncio
import importlib
import json
from pathlib import Path

import pytest

import gradientmail as gm
from gradientmail.mailbox.base import get_at_most


@pytest.fixture(autouse=True)
def benchmarks_on_the_path(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "benchmarks")


def read_race(folder, cases):
    """The race of two runs each, given the method, the seconds and the final loss of every case."""
    same = {"setup": "4 nodes", "length": "", "parameters": 1, "steps": [1], "distance": 0}
    same |= {"steps_per_second": 1, "used_mbit": 1, "join_seconds": 1, "forward_ms": 1}
    lines = [
        json.dumps(same | {"method": method, "seconds": [seconds], "losses": [loss]})
        for method, seconds, loss in cases
    ]
    (folder / "results").write_text("\n".join(lines))
    return importlib.import_module("real_networks.race_report").read(folder / "results", repeats=2)


def test_a_speedup_compares_with_the_mean_of_one_machines_newest_complete_runs(tmp_path):
    alone = [("alone", 400, 9), ("alone", 400, 1.9), ("alone", 400, 2.1), ("alone", 100, 3)]
    race = read_race(tmp_path, [*alone, ("ddp", 50, 3), ("ddp", 50, 2.5), ("ddp", 80, 2)])
    assert [race.speedup(case) for case in race.runs["ddp"]] == pytest.approx([4, 5])


def test_one_machines_time_is_not_extrapolated(tmp_path):
    race = read_race(tmp_path, [("alone", 100, 3), ("alone", 400, 2)])
    with pytest.raises(ValueError, match=r"enclose the loss 1\.9"):
        race.seconds_alone(1.9)


def test_only_payloads_are_padded_and_they_are_read_as_they_were_written():
    store = gm.MemoryMailbox()
    padded = importlib.import_module("real_networks.padding").PaddedMailbox(store, copies=3)

    async def stored_and_read(key):
        await padded.put_if_absent(key, b"ab")
        return bytes(await store.get(key)), bytes(await get_at_most(padded, key, limit=2))

    assert asyncio.run(stored_and_read("blobs/delta")) == (b"ababab", b"ab")
    assert asyncio.run(stored_and_read("rounds/record")) == (b"ab", b"ab")
