"""The core trains, survives a kill and continues a published run, in a copy without features."""

import json
import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest
from tests.recordings import GOLDEN

import gradientmail as gm
from gradientmail import commands

PACKAGE = Path(gm.__file__).parent
PROGRAM = Path(__file__).with_name("published_node.py")
KEPT = (
    "__init__.py",
    "__init__.pyi",
    "errors.py",
    "core",
    "mailbox",
    "backend",
    "arithmetic",
    "events",
    "utils",
)
MOST_LINES = 11_000
"""The core's budget. Lower it when the core shrinks. A feature belongs in a folder of its own."""


@pytest.fixture
def start(tmp_path):
    """Return a function that starts a node. The installed package is not on its path."""
    copy = tmp_path / "copy" / "gradientmail"
    copy.mkdir(parents=True)
    for name in KEPT:
        (shutil.copytree if (PACKAGE / name).is_dir() else shutil.copy)(PACKAGE / name, copy / name)
    libraries = Path(np.__file__).parents[1]
    environment = os.environ | {"PYTHONPATH": f"{copy.parent}{os.pathsep}{libraries}"}
    with ExitStack() as stack:

        def start(name, rounds):
            command = [sys.executable, "-S", PROGRAM, "run", name, str(rounds)]
            node = subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE)
            stack.enter_context(node)
            stack.callback(node.kill)
            return node

        yield start


def await_event(node, wanted, after=-1):
    for kind, round_number in map(json.loads, node.stdout):
        if kind == wanted and round_number > after:
            return round_number
    pytest.fail(f"the node has ended without {wanted}")


def records_in(folder):
    return [json.loads(path.read_bytes()) for path in sorted(folder.glob("rounds/*.json"))]


def assert_ends_with_the_runs_model(node, name, tmp_path):
    node.stdout.read()
    assert node.wait() == 0
    ended = dict(np.load(tmp_path / f"{name}.npz"))
    loaded = {tensor: np.zeros_like(weights) for tensor, weights in ended.items()}
    gm.align(loaded, tmp_path / "run")
    assert all(np.array_equal(loaded[tensor], ended[tensor]) for tensor in ended)
    assert commands.main(["verify", str(tmp_path / "run")]) == 0
    return ended


def test_a_second_node_takes_over_from_a_killed_aggregator(start, tmp_path):
    first = start("a", 10**6)
    await_event(first, "RoundCommitted")
    second = start("b", 10**6)
    await_event(second, "Aligned", after=await_event(second, "SnapshotPublished") + 4)
    first.kill()
    taken_over = await_event(second, "TookOver")
    last = await_event(second, "RoundCommitted", after=taken_over + 3)
    second.kill()
    second.wait()
    records = records_in(tmp_path / "run")
    assert [record["round"] for record in records] == list(range(len(records)))
    learners = [{part["learner"] for part in record["participants"]} for record in records]
    assert {"a", "b"} in learners[:taken_over]
    assert learners[last] == {"b"}
    ended = assert_ends_with_the_runs_model(start("b", len(records) + 4), "b", tmp_path)
    assert all((weights < -0.1).all() for weights in ended.values())


def test_a_recorded_run_of_the_published_version_goes_on(start, tmp_path):
    shutil.copytree(GOLDEN / "f32-default", tmp_path / "run")
    recorded = records_in(tmp_path / "run")
    assert_ends_with_the_runs_model(start("c", len(recorded) + 6), "c", tmp_path)
    records = records_in(tmp_path / "run")
    assert records[: len(recorded)] == recorded
    assert len(records) >= len(recorded) + 6
    assert records[-1].keys() == recorded[-1].keys() | {"run"}


def test_the_core_stays_within_its_budget():
    lines = sum(len(path.read_text().splitlines()) for path in PACKAGE.glob("core/**/*.py"))
    assert lines <= MOST_LINES
