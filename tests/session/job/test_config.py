"""A run stores the ``config`` of its job, and compares it exactly."""

from argparse import Namespace
from dataclasses import dataclass
from enum import Enum
from pathlib import Path

import numpy as np
import pytest

import gradientmail as gm
from gradientmail.features.admission.comparison import differences
from gradientmail.features.admission.config import described
from gradientmail.features.admission.jobs import Job
from gradientmail.features.admission.settings import settings_of

OPTIONS = gm.DiLoCo.auto(total_samples=6, sync_every=1, fragments=1, overlap_steps=0)


class Activation(Enum):
    GELU = "gelu"


@dataclass
class Model:
    dropout: float = 0.0
    activation: object = Activation.GELU


def train(folder, config, steps=1, **options):
    weights = np.zeros(2, np.float32)
    options |= {"algorithm": OPTIONS, "poll_interval": 0.01}
    with gm.Session({"w": weights}, folder, config=config, **options) as session:
        for _ in range(steps):
            weights += 1
            session.step(samples=1)
    return weights[0]


def test_equal_values_are_one_configuration_in_any_container():
    one = Namespace(model=Model(), data=Path("données/a.txt"), sizes=(1, 2.0), seed=np.int64(3))
    other = {"seed": 3, "sizes": [1, 2], "data": "données/a.txt"}
    other["model"] = {"activation": "gelu", "dropout": 0}
    assert described(one) == described(other)
    assert described(one)["config.data"] == '"données/a.txt"'


@pytest.mark.parametrize(
    "other", [{"a": 0.1 + 1e-12}, {"a": "0.1"}, {"a": None}, {"a": 0.1, "b": None}, {"b": 0.1}]
)
def test_any_difference_counts(other):
    found = differences(Job(config=described(other)), Job(config=described({"a": 0.1})))
    assert {each.part for each in found} == {"config"}


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ("config.yaml", "must be a mapping"),
        ({"data": {"reader": object()}}, "config.data.reader is a object"),
        ({"ids": list(range(100_000))}, "leave out its data"),
    ],
)
def test_what_cannot_be_stored_is_refused_before_a_run_is_made(tmp_path, config, message):
    with pytest.raises((TypeError, ValueError), match=message):
        train(tmp_path / "run", config)
    assert not (tmp_path / "run").exists()


def test_the_advised_change_continues_the_run_with_the_new_value(tmp_path):
    train(tmp_path, {"model": Model()})
    with pytest.raises(gm.RunConfigMismatch, match=r'(?s)0\.9 here, and 0 in.*\["dropout"\]'):
        train(tmp_path, {"model": Model(0.9)})
    assert train(tmp_path, {"model": Model(0.9)}, changes=["dropout"]) == 2
    assert "config.model.dropout: 0.9" in str(gm.status(tmp_path, verbose=True))
    with pytest.raises(gm.RunConfigMismatch):
        train(tmp_path, {"model": Model()})


def test_each_value_has_to_be_named(tmp_path):
    train(tmp_path, {"dropout": 0.1, "data": {"noise": 0.1}})
    with pytest.raises(gm.RunConfigMismatch, match=r"config\.data\.noise is 0\.2"):
        train(tmp_path, {"dropout": 0.2, "data": {"noise": 0.2}}, changes=["dropout", "data"])


def test_another_model_is_told_how_to_start_over(tmp_path):
    train(tmp_path, None)
    with pytest.raises(gm.SchemaMismatch, match=r"To start over.*gm\.delete"):
        gm.Session({"w": np.zeros(3, np.float32)}, tmp_path)


def test_a_finished_run_answers_only_its_own_configuration(tmp_path):
    final = train(tmp_path, Model(), steps=6)
    with pytest.raises(gm.RunConfigMismatch, match="dropout"):
        train(tmp_path, Model(0.9), restart=True, changes=["dropout"])
    assert train(tmp_path, Model(), steps=0, restart=True) == final


def test_list_shows_the_values_that_differ(tmp_path):
    for dropout in (0.1, 0.5):
        train(tmp_path / str(dropout), Model(dropout))
    shown = str(gm.list(tmp_path))
    assert "config.dropout=0.1" in shown
    assert "config.dropout=0.5" in shown
    assert "activation" not in shown


def declared(cfg):
    """Describe a module of the script's own that declares the argument ``cfg``."""
    return Job(settings=settings_of("hparams", {"cfg": cfg}, {"cfg": False}), batching=(8, 1, 1))


@pytest.mark.parametrize(
    ("one", "other", "part"),
    [
        ({"model": {"dropout": 0.0}}, {"model": {"dropout": 0.8}}, "settings"),
        (Namespace(model=Model(0.1)), Namespace(model=Model(0.2)), "settings"),
        ({"clip": None}, {"clip": 0.5}, "settings"),
        ({"weights": None}, {"weights": [0.2, 0.8]}, "settings"),
        ({"workers": None}, {"workers": 4}, "other"),
        ({"workers": 2}, {"workers": 4}, "other"),
    ],
)
def test_a_declared_configuration_is_compared_by_its_leaves(one, other, part):
    for own, run in ((one, other), (other, one)):
        assert [each.part for each in differences(declared(own), declared(run))] == [part]


def test_a_part_of_which_nothing_is_compared_may_be_none():
    run = declared({"logger": {"project": "p", "entity": None}})
    assert differences(declared({"logger": None}), run) == []


def test_a_declared_configuration_brings_no_text_into_the_run():
    cfg = {
        "token": "hunter2",
        "root": Path("/home/ada"),
        "shares": {"/home/ada/a.txt": 0.5},
        "p": 0.1,
    }
    assert declared(cfg).settings == {"hparams.cfg.p": "0.1"}
