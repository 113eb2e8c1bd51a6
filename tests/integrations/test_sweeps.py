"""Each training of a script gets a run of its own, and a late node finds the current one."""

import asyncio
import shutil
from collections import defaultdict
from dataclasses import replace
from pathlib import Path

import lightning as L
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
from gradientmail.integrations.lightning import GradientMailCallback as LightningCallback
from gradientmail.node.records import ExtendedExchange


def start_process(monkeypatch):
    """Forget the trials that were taken, and the runs that were seen."""
    monkeypatch.setattr(sweep, "_histories", defaultdict(sweep._History))
    monkeypatch.setattr(trainings, "_trials", [])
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


def runs():
    return sorted(path.parent.name for path in Path(RUN).glob("*/manifest.json"))


class Interrupted(Script):
    def forward(self, labels):
        if len(self.batches) == 5:
            raise KeyboardInterrupt
        return super().forward(labels)


def for_epochs(train, epochs, script=Script, **options):
    name = "max_epochs" if train is lightning else "num_train_epochs"
    return train(script(sweep=True, **OPTIONS, **options), **{name: epochs})


@in_both_trainers
def test_an_interrupted_training_continues_its_trial_also_after_another(train, monkeypatch):
    start_process(monkeypatch)
    with pytest.raises((KeyboardInterrupt, SystemExit)):  # Lightning turns one into the other
        for_epochs(train, 1, Interrupted)
    for_epochs(train, 2)
    continued = for_epochs(train, 1)
    assert runs() == ["trial-0", "trial-1"]
    assert 7 <= len(continued.rates) <= 9


@in_both_trainers
def test_a_new_process_finds_a_trial_by_its_job_and_adds_one_for_a_new_job(train, monkeypatch):
    start_process(monkeypatch)
    for_epochs(train, 1)
    second = for_epochs(train, 2)
    start_process(monkeypatch)
    assert len(for_epochs(train, 3).rates) == 36
    assert for_epochs(train, 2, restart=True).weight.tolist() == second.weight.tolist()
    assert runs() == ["trial-0", "trial-1", "trial-2"]


def test_trials_that_differ_only_in_a_seed_or_in_their_data_are_told_apart(monkeypatch):
    def train(seed, examples):
        monkeypatch.setattr("tests.integrations.test_plain_script.EXAMPLES", examples)
        script = Script(sweep=True, restart=True, **OPTIONS)
        transformers(script, num_train_epochs=1, seed=seed)
        (taken,) = sweep._histories[str(Path(RUN).absolute())].of_cell
        start_process(monkeypatch)
        return taken

    start_process(monkeypatch)
    for seed in (1, 2):
        transformers(Script(sweep=True, **OPTIONS), num_train_epochs=1, seed=seed)
    start_process(monkeypatch)
    assert [train(2, 24), train(1, 24), train(1, 12)] == [1, 0, 2]


@in_both_trainers
def test_trials_are_told_apart_by_their_config(train, monkeypatch):
    start_process(monkeypatch)
    for noise in (1, 2):
        for_epochs(train, 1, config={"noise": noise})
    start_process(monkeypatch)
    assert len(for_epochs(train, 1, config={"noise": 2}, restart=True).rates) == 1
    assert len(for_epochs(train, 1, config={"noise": 3}, restart=True).rates) == 12
    assert runs() == ["trial-0", "trial-1", "trial-2"]


def test_a_trial_answers_only_its_own_hyperparameters(monkeypatch):
    """Numbers above 1 refuse no node, since they may be workers."""

    class Module(L.LightningModule):
        def __init__(self, temperature):
            super().__init__()
            self.save_hyperparameters()
            self.weight = torch.nn.Parameter(torch.zeros(1))

        def training_step(self, batch, _):
            if self.hparams.temperature == 4 and self.global_step == 10:
                self.trainer.should_stop = True
            return (self.weight - self.hparams.temperature).square().sum()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.2)

    def fit(temperature):
        start_process(monkeypatch)
        module = Module(temperature)
        callback = LightningCallback(RUN, total_samples="trainer", sweep=True, restart=True)
        quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
        trainer = L.Trainer(max_epochs=1, callbacks=[callback], accelerator="cpu", **quiet)
        trainer.fit(module, torch.utils.data.DataLoader(torch.arange(30.0)))
        return round(module.weight.item())

    assert [fit(temperature) for temperature in (2, 4, 8, 2)] == [2, 4, 8, 2]
    assert runs() == ["trial-0", "trial-1", "trial-2"]


def test_a_deleted_sweep_begins_again_at_its_first_trial(monkeypatch):
    start_process(monkeypatch)
    for_epochs(transformers, 1)
    gm.delete(f"{RUN}/trial-0")
    for_epochs(transformers, 1)
    assert runs() == ["trial-0"]


@pytest.mark.parametrize("seed", [42, 7])
def test_passing_finished_trials_reads_each_a_few_times(monkeypatch, seed):
    """With another seed, no trial matches exactly."""
    start_process(monkeypatch)
    for_epochs(transformers, 1)
    for number in range(1, 40):
        shutil.copytree(f"{RUN}/trial-0", f"{RUN}/trial-{number}")
    stored = asyncio.run(sweep._read_trial(ExtendedExchange(gm.open_mailbox(RUN)), 0)).job
    job = replace(stored, settings=stored.settings | {"other.trainer.seed": str(seed)})
    start_process(monkeypatch)
    reads = []
    get = gm.FilesystemMailbox.get

    def counted_get(mailbox, key):
        if Path(mailbox.path).is_relative_to(Path.cwd()):  # another test's session may still poll
            reads.append(key)
        return get(mailbox, key)

    monkeypatch.setattr(gm.FilesystemMailbox, "get", counted_get)
    counts = []
    for number in range(40):
        trials = sweep.Sweep(RUN)
        trial = trials.trial_for(job, {})
        with trials.joining(trial):
            assert trial.number == number
        counts.append(len(reads))
    print(counts)
    assert counts[-1] - counts[-2] == counts[2] - counts[1] > 0
    assert counts[-1] < 40 * (counts[2] - counts[1] + 4)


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
