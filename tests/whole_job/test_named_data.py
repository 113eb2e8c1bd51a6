"""Data sets that nodes name with ``deal=`` end together, and the run waits for each of them."""

import json
import time

import pytest
import torch
from tests.forked import Forked
from tests.whole_job.oracle import is_finished
from torch.utils.data import DataLoader

import gradientmail as gm


def node(folder, name, examples, algorithm=None):
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    options = {"learner_id": name, "lease_timeout": 2, "rescue_dir": folder}
    session = gm.Session(model, folder / "run", optimizer=optimizer, algorithm=algorithm, **options)
    loader = session.shard(DataLoader(range(examples), 1, shuffle=True), deal=name)
    for _ in session.epochs(1):
        (folder / f"{name}.ready").touch()
        while len([*folder.glob("*.ready")]) < 2:
            time.sleep(0.01)
        for number in loader:
            time.sleep(0.02)
            optimizer.zero_grad()
            model(torch.ones(2, 4)).square().mean().backward()
            optimizer.step()
            with (folder / "read").open("a") as file:
                print(name, int(number), file=file)


def read(folder):
    """The examples of all nodes, in the order in which they were trained."""
    (folder / "read").touch()
    return [tuple(line.split()) for line in (folder / "read").read_text().splitlines()]


def count(examples, name):
    return len({one for one in examples if one[0] == name})


def test_the_smaller_data_set_lasts_until_the_larger_one_ends(tmp_path):
    with (
        Forked(node, tmp_path, "large", 300) as large,
        Forked(node, tmp_path, "small", 75) as small,
    ):
        assert (large.wait(), small.wait()) == (0, 0)
    examples = read(tmp_path)
    assert (count(examples, "large"), count(examples, "small")) == (300, 75)
    assert count(examples[-len(examples) // 3 :], "small") >= 8


@pytest.mark.full_size
def test_data_sets_weigh_the_same_under_the_published_options_too(tmp_path):
    published = gm.DiLoCo.published(8, 2)
    with (
        Forked(node, tmp_path, "large", 120, published) as large,
        Forked(node, tmp_path, "small", 60, published) as small,
    ):
        assert (large.wait(), small.wait()) == (0, 0)
    records = [json.loads(path.read_bytes()) for path in tmp_path.glob("run/rounds/*.json")]
    parts = [part for record in records for part in record.get("participants", ())]
    assert {part["weight"] for part in parts if part.get("is_paced")} == {1.0}


@pytest.mark.full_size
def test_the_run_stays_open_for_a_data_set_that_has_lost_its_node(tmp_path):
    with Forked(node, tmp_path, "a", 100) as first:
        with Forked(node, tmp_path, "b", 100) as second:
            second.until(lambda: count(read(tmp_path), "b") >= 50)
        first.wait()
    assert not is_finished(tmp_path / "run")
    with Forked(node, tmp_path, "a", 100) as first, Forked(node, tmp_path, "b", 100) as second:
        assert (first.wait(), second.wait()) == (0, 0)
    assert is_finished(tmp_path / "run")
    assert count(read(tmp_path), "b") == 100


def renamed(folder, deal):
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    options = {"learner_id": "a", "lease_timeout": 1, "rescue_dir": folder}
    with gm.Session(model, folder / "run", optimizer=optimizer, **options) as session:
        loader = session.shard(DataLoader(range(100)), deal=deal)
        for _ in session.epochs(1):
            for _ in loader:
                time.sleep(0.02)
                model(torch.ones(4)).backward()
                optimizer.step()
                if deal is True and session.rounds_seen >= 2:
                    return


@pytest.mark.full_size
def test_a_node_does_not_wait_for_data_that_only_it_has_read(tmp_path):
    with Forked(renamed, tmp_path, True) as node:
        assert node.wait() == 0
    with Forked(renamed, tmp_path, "mine") as node:
        assert node.wait(100) == 1
        assert "no node left" in node.stderr
