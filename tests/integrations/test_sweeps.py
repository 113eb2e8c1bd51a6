"""Each training of a script gets a run of its own, and a late node finds the current one."""

from collections import Counter
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from tests.integrations import kit, test_run
from tests.integrations.kit import RUN
from tests.integrations.test_experiments import OPTIONS, command
from tests.integrations.test_plain_script import (
    Script,
    in_both_trainers,
    lightning,
    transformers,
)
from tests.launch.adopting import adopting

import gradientmail as gm
from gradientmail.features.admission import admission
from gradientmail.integrations.common import sweep
from gradientmail.integrations.launch import trainings


def start_process(monkeypatch):
    """Forget the trials that were counted, and the runs that were seen."""
    monkeypatch.setattr(sweep, "_begun", Counter())
    monkeypatch.setattr(trainings, "_trials", [])
    monkeypatch.setattr(sweep, "_unfinished", set())
    monkeypatch.setattr(admission, "_joined", set())


def trials(train, deaths):
    """Train for one, two, ... epochs. Each trial dies at its batch in ``deaths``."""
    name = "max_epochs" if train is lightning else "num_train_epochs"
    return [
        train(Script(dies_at, sweep=True, **OPTIONS), **{name: number + 1})
        for number, dies_at in enumerate(deaths)
    ]


@in_both_trainers
def test_a_restarted_node_passes_the_finished_trials_and_ends_the_sweep(train, monkeypatch):
    start_process(monkeypatch)
    first, _ = trials(train, [None, 10])
    start_process(monkeypatch)
    passed, resumed = trials(train, [None, None])
    assert (len(passed.rates), passed.weight.tolist()) == (1, first.weight.tolist())
    assert 14 <= len(resumed.rates) <= 16
    assert sorted(path.name for path in Path(RUN).iterdir() if "trial" in path.name) == [
        "trial-0",
        "trial-1",
    ]
    start_process(monkeypatch)
    with pytest.raises(gm.RunConfigMismatch, match="finished"):
        trials(train, [None])


@test_run.each_trainer
def test_under_the_command_trials_are_counted_across_its_processes(train, request, monkeypatch):
    adopting(RUN, request)("--sweep")
    models = [kit.language_model(seed) for seed in range(3)]
    start_process(monkeypatch)
    train(models[0])
    train(models[1])
    start_process(monkeypatch)
    train(models[2])
    for number, model in enumerate(models):
        assert command(f"export {RUN}/trial-{number} {number}.safetensors") == 0
        tensors = load_file(f"{number}.safetensors").values()
        assert any(torch.equal(tensor, model.lm_head.weight) for tensor in tensors)


def test_list_ranks_the_trials_and_shows_what_differs(monkeypatch, capsys):
    class Falling(Script):
        def forward(self, labels):
            return super().forward(labels) if self.training else {"loss": self.weight.mean()}

    start_process(monkeypatch)
    for rate in (0.02, 0.03, 0.01):
        transformers(Falling(sweep=True, **OPTIONS), learning_rate=rate, num_train_epochs=1)
    capsys.readouterr()
    assert command(f"list {RUN} --sort") == 0
    rows = [line.split() for line in capsys.readouterr().out.splitlines()[1:]]
    assert [(Path(row[0]).name, row[-3], row[-1].partition("=")[2]) for row in rows] == [
        ("trial-1", "eval_loss", "0.03"),
        ("trial-0", "eval_loss", "0.02"),
        ("trial-2", "eval_loss", "0.01"),
    ]
    assert command(f"report {RUN}/trial-1") == 0
    assert "learning_rate: 0.03" in Path("run.html").read_text()
