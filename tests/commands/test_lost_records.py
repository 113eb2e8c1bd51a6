"""A copy in the order of keys that breaks off has the trained parameters, but no record."""

import shutil

import numpy as np
import pytest

import gradientmail as gm
from gradientmail.commands import main

SAID = "rounds/ is missing or empty, although the mailbox holds the parameters of round 2"


@pytest.fixture
def run(tmp_path):
    model, options = {"w": np.zeros(2, np.float32)}, gm.DiLoCo(1, overlap_steps=0)
    with gm.Session(model, tmp_path / "run", algorithm=options, poll_interval=0.01) as session:
        while session.rounds_seen < 2:
            model["w"] += 1
            session.step(samples=1)
    for name in ("rounds", "claims"):
        shutil.rmtree(tmp_path / "run" / name)
    return tmp_path / "run"


@pytest.mark.parametrize("use", [lambda *both: gm.Session(*both).close(), gm.align])
def test_loading_warns(run, use, caplog):
    use({"w": np.zeros(2, np.float32)}, run)
    assert SAID in caplog.text


def test_the_commands_report_it(run, capsys, monkeypatch):
    monkeypatch.setattr("gradientmail.commands.verify.PAUSE_SECONDS", 0)
    assert main(["verify", str(run), "--backend", "none"]) == 1
    assert "no record is there, though the parameters of round 2 are" in capsys.readouterr().out
    main(["status", str(run)])
    assert "Records are missing or damaged (round 0)" in capsys.readouterr().out
    main(["export", str(run), str(run.parent / "model.safetensors")])
    assert SAID in "".join(capsys.readouterr())
