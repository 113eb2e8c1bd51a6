"""Runs that a release wrote open whole and go on, also from the state that a node saved."""

import json
import shutil
from pathlib import Path

import pytest
import torch
from tests.promises.interface import RELEASES
from tests.promises.programs import PROGRAMS, as_node, one_learner, take_units
from tests.recordings import GOLDEN
from tests.sizes import full_size

from gradientmail.commands import main

RECORDED = sorted(path.parent for path in GOLDEN.glob("version-*/*/reached.json"))
NEWEST = [path for path in RECORDED if path.parent.name == f"version-{RELEASES[-1]}"]
"""The runs of the newest release. Those of earlier releases need ``--full-size``."""
every_run = pytest.mark.parametrize(
    "recorded",
    [*NEWEST, *full_size(*(path for path in RECORDED if path not in NEWEST))],
    ids=lambda path: f"{path.parent.name}-{path.name}",
)


@pytest.fixture
def run(recorded, tmp_path):
    return Path(shutil.copytree(recorded / "run", tmp_path / "run"))


def reached(recorded):
    """What the release came to: the newest round and all values."""
    return json.loads((recorded / "reached.json").read_text("utf-8"))


@every_run
def test_a_recorded_run_opens_with_all_its_values(recorded, run):
    newest, values = PROGRAMS[recorded.name].aligned(run)
    assert [newest, values] == reached(recorded)["newest"]
    assert main(["verify", str(run), "--backend", "torch"]) == 0


@every_run
@pytest.mark.parametrize("way", ["went on", "resumed"])
@pytest.mark.each_value
def test_a_recorded_run_goes_on_also_from_a_saved_state(way, recorded, run):
    program = PROGRAMS[recorded.name]
    state = torch.load(recorded / "state.pt", weights_only=True) if way == "resumed" else None
    as_node(program, one_learner, run, state)
    newest, values = program.aligned(run)
    before, earlier_values = reached(recorded)["newest"]
    assert newest > before
    assert values.keys() == earlier_values.keys()
    assert values != earlier_values
    assert main(["verify", str(run)]) == 0


@pytest.mark.parametrize("release", RELEASES[RELEASES.index("0.2.0") :])
@pytest.mark.parametrize("name", ["node-0", "another"])
@pytest.mark.one_case
def test_a_queue_gives_out_what_the_release_left_unfinished(release, name, tmp_path):
    folder = Path(shutil.copytree(GOLDEN / f"version-{release}" / "queue", tmp_path / "queue"))
    assert sorted(take_units(folder, name)) == list("cdef")
