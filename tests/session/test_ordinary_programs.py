"""Things that ordinary programs do around a session, and near misses in its arguments."""

import subprocess
import sys

import numpy as np
import pytest
import torch
from tests.session.models import QUICK

import gradientmail as gm
from gradientmail.arguments import scratch_of


@pytest.mark.parametrize("flush", [False, True])
def test_a_model_may_be_frozen_after_its_last_step(flush):
    model = torch.nn.ParameterList([torch.zeros(2)])
    with gm.Session(
        model, gm.MemoryMailbox(), algorithm=gm.DiLoCo(9, 1, flush_on_close=flush), **QUICK
    ) as session:
        model[0].data += 1
        session.step(samples=1)
        model.requires_grad_(requires_grad=False)
    assert model[0].tolist() == [flush, flush]


def test_the_default_number_of_fragments_follows_sync_every():
    assert [gm.DiLoCo(steps).fragments for steps in (1, 4, 8, 9)] == [1, 4, 8, 8]
    with pytest.raises(ValueError, match="fragments is missing"):
        gm.DiLoCo.from_json({"sync_every": 9, "fragments": None})


@pytest.mark.parametrize("text", ["none", "None", "$SCRATCH/s"])
def test_a_scratch_folder_is_not_made_of_a_word_or_a_variable(text):
    with pytest.raises(ValueError, match="scratch must be"):
        scratch_of(text)


def test_a_report_to_standard_output_is_appended_to_a_log(tmp_path):
    gm.Session(torch.nn.Linear(2, 2), tmp_path / "run", **QUICK).close()
    log = tmp_path / "log"
    log.write_text("earlier")
    with log.open("a") as output:
        command = ["-m", "gradientmail", "report", tmp_path / "run", "-o", "/dev/stdout"]
        subprocess.run([sys.executable, *command], stdout=output, check=True)
    assert log.read_bytes().startswith(b"earlier<")


@pytest.mark.parametrize("option", ["algorithm", "poll_interval", "compression", "learner_id"])
def test_a_refused_option_leaves_no_folder(option, tmp_path):
    with pytest.raises((TypeError, ValueError)):
        gm.Session({"w": np.ones(2, "f")}, tmp_path / "run", **{option: -1})
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("now", [0, 0.0, 1000])
def test_a_users_test_may_pin_the_time(monkeypatch, now):
    monkeypatch.setattr("time.time", lambda: now)
    model, algorithm = {"w": np.zeros(2, "f")}, gm.DiLoCo(2, 1, overlap_steps=0)
    with gm.Session(model, gm.MemoryMailbox(), algorithm=algorithm, **QUICK) as session:
        for _ in range(10):
            model["w"] += 1
            session.step(samples=1)
    assert session.rounds_seen == 4
