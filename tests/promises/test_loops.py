"""Runs that a release's ``shard`` or ``steps`` loop left, finished or sealed open unchanged."""

import json
import shutil
from functools import partial

import pytest
from tests.promises.interface import RELEASES
from tests.promises.loops import SUMMING, run_script
from tests.promises.programs import train, values
from tests.recordings import GOLDEN

import gradientmail as gm
from gradientmail.commands import main

pytestmark = pytest.mark.parametrize("release", RELEASES[RELEASES.index("0.8.0") :])


def copied(release, name, tmp_path):
    return shutil.copytree(GOLDEN / f"version-{release}" / name, tmp_path / "copy")


@pytest.mark.parametrize("method", ["shard", "steps"])
def test_a_loop_resumes_with_the_same_rows_and_rates(release, method, tmp_path):
    folder = copied(release, f"loops/{method}-halfway", tmp_path)
    expected = json.loads((folder / "next.json").read_text("utf-8"))
    found = run_script(folder, method)
    assert len(found["steps"]) == 12
    for step, recorded in zip(found["steps"], expected["steps"], strict=True):
        assert (step["rows"], step["rate"]) == (recorded["rows"], pytest.approx(recorded["rate"]))
    assert main(["verify", str(folder / "run")]) == 0


@pytest.mark.parametrize("method", ["shard", "steps"])
def test_a_finished_loop_gets_its_result_again(release, method, tmp_path, monkeypatch):
    monkeypatch.setattr(gm, "Session", partial(gm.Session, restart=True))
    folder = copied(release, f"loops/{method}-finished", tmp_path)
    result = json.loads((folder / "result.json").read_text("utf-8"))
    assert run_script(folder, method) == {"steps": [], "weights": result}


def test_a_sealed_run_takes_no_further_step(release, tmp_path, monkeypatch):
    monkeypatch.setattr(gm, "Session", partial(gm.Session, restart=True))
    folder = copied(release, "sealed", tmp_path)
    result = json.loads((folder / "result.json").read_text("utf-8"))
    model = SUMMING.model()
    with SUMMING.session(model, folder / "run", "node-1") as session:
        assert (session.algorithm.merge, session.progress) == (gm.Sum(), 1)
        train(model, 1, 0)
        session.step(samples=8)
    assert session.rounds_seen == 2
    for trainable in ("1.weight", "2.weight"):
        assert values(model)[trainable] == result[trainable]
    assert main(["verify", str(folder / "run")]) == 0
