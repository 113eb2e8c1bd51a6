"""A run that a release finished keeps its result, its best state and its options."""

import json
import shutil
from dataclasses import replace

import pytest
from tests.promises.finished import JOB, exported
from tests.promises.programs import values
from tests.recordings import GOLDEN

import gradientmail as gm
from gradientmail.commands import main

RULES = {
    "0.7.0": (gm.Rda(), "sqrt", 0.9),
    "0.8.0": (gm.Sum(), "sqrt", 0.9),
    "0.9.0": (gm.Sum(), "sqrt", 0.9),
    "0.10.0": (gm.Sum(), "sqrt", 0.9),
}
"""The merge rule, ``rate_factor`` and ``outer_momentum`` that each release chose for the job."""


@pytest.fixture(params=RULES)
def release(request):
    return request.param


@pytest.fixture
def run(release, tmp_path):
    return shutil.copytree(GOLDEN / f"version-{release}" / "finished", tmp_path / "copy") / "run"


def test_a_finished_run_keeps_its_result_and_its_best_state(run):
    states = json.loads((run.parent / "states.json").read_text("utf-8"))
    model = JOB.model()
    with replace(JOB, node=JOB.node | {"restart": True}).session(model, run, "node-0") as session:
        assert session.stopping
    assert states["result"].items() <= values(model).items()
    assert exported(run) == states["result"]
    assert exported(run, "--best") == states["best"] != states["result"]
    assert main(["verify", str(run)]) == 0


def test_a_fork_of_a_fine_tuning_job_keeps_its_rules(release, run, tmp_path):
    assert main(["fork", str(run), str(tmp_path / "fork"), "--set", "total_samples=960"]) == 0
    with gm.Session(JOB.model(), tmp_path / "fork") as session:
        options = session.algorithm
    assert (options.merge, options.rate_factor, options.outer_momentum) == RULES[release]
