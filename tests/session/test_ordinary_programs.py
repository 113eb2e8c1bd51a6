"""Things that ordinary programs do around a session, and near misses in its arguments."""

import numpy as np
import pytest
import torch
from tests.session.models import QUICK

import gradientmail as gm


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


@pytest.mark.parametrize("option", ["algorithm", "poll_interval", "compression", "learner_id"])
def test_a_refused_option_leaves_no_folder(option, tmp_path):
    with pytest.raises((TypeError, ValueError)):
        gm.Session({"w": np.ones(2, "f")}, tmp_path / "run", **{option: -1.5})
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("now", [0, 0.0, 1000])
def test_a_users_test_may_pin_the_time(monkeypatch, now):
    monkeypatch.setattr("time.time", lambda: now)
    model = {"w": np.zeros(2, "f")}
    algorithm = gm.DiLoCo(2, 1, overlap_steps=0)
    with gm.Session(model, gm.MemoryMailbox(), algorithm=algorithm, **QUICK) as session:
        for _ in range(10):
            model["w"] += 1
            session.step(samples=1)
    assert session.rounds_seen == 4


def test_a_session_names_the_place_of_the_runs_options():
    with pytest.raises(TypeError, match=r"algorithm=gm.DiLoCo.auto\(sync_every=5\)"):
        gm.Session({"w": np.ones(2, "f")}, gm.MemoryMailbox(), sync_every=5)
