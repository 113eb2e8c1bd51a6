"""Each trainer beside its plain script: the same examples, steps, rates, evaluations, checkpoints.

``Script`` runs without the library unless it gets the options of a callback.
"""

import itertools
import json
import logging
import math
import os
from collections import Counter
from contextlib import suppress
from pathlib import Path
from unittest.mock import patch

import lightning as L
import numpy as np
import pytest
import torch
import transformers as hf
from lightning.pytorch import callbacks as pl
from tests.evaluations import evaluations_in
from tests.integrations import kit, test_lightning, test_transformers
from tests.integrations.kit import RUN
from tests.integrations.modules import QUIET
from tests.session.ranks.launch import on_ranks
from torch.utils.data import DataLoader

import gradientmail as gm
from gradientmail.commands import main
from gradientmail.integrations.common.trainer_session import TrainerSession

EXAMPLES = 24
EVERY_STEP = gm.DiLoCo.auto(sync_every=1, sync_warmup=0, fragments=1, overlap_steps=0)
"""Each step waits for its commit, so that the run's progress is the same in every test run."""


class Script(L.LightningModule):
    """A model that notes what its trainer does. Its held-out loss never improves."""

    def __init__(self, dies_at=None, fits=math.inf, **options):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(2))
        self.dies_at = dies_at
        self.fits = fits
        self.options = options
        self.batches = []
        self.rates = []
        self.epochs = []
        """The number of each epoch that has begun."""
        self.evaluations = []
        """The number of batches before each evaluation."""
        self.checkpoints = []
        """The number of batches before each checkpoint."""

    def forward(self, labels):
        if not self.training:
            self.evaluations.append(len(self.batches))
            return {"loss": torch.tensor(1.0)}
        if len(self.batches) == self.dies_at or len(labels) > self.fits:
            if torch.distributed.is_initialized():  # or a slower rank gets SessionClosed instead
                torch.distributed.barrier()
            raise torch.OutOfMemoryError("CUDA out of memory.")
        self.batches.append(labels.tolist())
        return {"loss": self.weight.sum()}

    def training_step(self, batch):
        return self(**batch)

    def validation_step(self, batch):
        self.log("held_out", self(**batch)["loss"])

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.01)
        steps = self.trainer.estimated_stepping_batches
        linear = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, steps)
        return [optimizer], [{"scheduler": linear, "interval": "step"}]

    def on_train_epoch_start(self):
        self.epochs.append(self.current_epoch)

    def on_before_optimizer_step(self, optimizer):
        self.rates.append(round(optimizer.param_groups[0]["lr"], 9))

    def on_save_checkpoint(self, checkpoint):
        self.checkpoints.append(len(self.batches))

    def examples(self):
        return Counter(itertools.chain(*self.batches))

    def timeline(self):
        return len(self.batches), self.rates, self.epochs, self.evaluations, self.checkpoints


class Notes(hf.TrainerCallback):
    """Calls the hooks of a ``Script`` in the trainer of transformers."""

    def on_epoch_begin(self, args, state, control, model, **_):
        model.epochs.append(int(state.epoch or 0))

    def on_pre_optimizer_step(self, args, state, control, model, optimizer, **_):
        model.on_before_optimizer_step(optimizer)

    def on_save(self, args, state, control, model, **_):
        model.on_save_checkpoint({})


def table(count):
    return [{"labels": number} for number in range(count)]


def transformers(script, *callbacks, size=2, accumulation=1, resume=None, scaler=None, **arguments):
    if script.options:
        callbacks = [test_transformers.GradientMailCallback(RUN, **script.options), *callbacks]
    usual = {
        "max_steps": -1,
        "num_train_epochs": 3,
        "per_device_train_batch_size": size,
        "gradient_accumulation_steps": accumulation,
        "lr_scheduler_type": "linear",
        "eval_strategy": "epoch",
        "save_strategy": "epoch",
    }
    trainer = test_transformers.trainer_with(
        *callbacks, Notes(), model=script, data=table(EXAMPLES), **usual | arguments
    )
    trainer.eval_dataset = table(2)
    trainer.accelerator.scaler = scaler
    with suppress(torch.OutOfMemoryError):
        trainer.train(resume)
    return script


def lightning(script, *callbacks, size=2, accumulation=1, resume=None, **arguments):
    if script.options:
        callbacks = [test_lightning.GradientMailCallback(RUN, **script.options), *callbacks]
    usual = {"max_epochs": 3, "accumulate_grad_batches": accumulation}
    trainer = L.Trainer(callbacks=list(callbacks), **QUIET | usual | arguments)
    loader = DataLoader(table(EXAMPLES), size, shuffle=True)
    with suppress(torch.OutOfMemoryError):
        trainer.fit(script, loader, DataLoader(table(2), 2), ckpt_path=resume)
    return script


in_both_trainers = pytest.mark.parametrize("train", [transformers, lightning])


def node(**options):
    usual = {"total_samples": "trainer", "algorithm": EVERY_STEP, "restart": True}
    return Script(**usual | options)


def progress():
    """Join to look at the run. This session's own warning is kept out of the log."""
    with (
        patch.object(logging.getLogger("gradientmail"), "disabled", new=True),
        gm.Session(Script(), RUN, callbacks=(), restart=True) as session,
    ):
        return min(session.samples_seen / session.algorithm.total_samples, 1)


# One node


@pytest.mark.parametrize(
    ("train", "arguments"),
    [
        (transformers, {}),
        (transformers, {"size": 5}),
        (transformers, {"accumulation": 3, "warmup_steps": 3}),
        (transformers, {"max_steps": 24, "eval_strategy": "steps", "eval_steps": 8}),
        (lightning, {}),
        (lightning, {"size": 5, "accumulation": np.int64(2)}),
        (lightning, {"max_steps": np.int64(24), "val_check_interval": 0.5}),
        (lightning, {"max_epochs": 4, "check_val_every_n_epoch": 2}),
    ],
)
def test_one_node_does_what_the_plain_script_does(train, arguments):
    plain = train(Script(), **arguments)
    late_commits = gm.DiLoCo.auto(sync_every=4, sync_warmup=0, fragments=1, overlap_steps=2)
    alone = train(node(algorithm=late_commits), **arguments)
    assert alone.timeline() == plain.timeline()
    assert alone.examples() == plain.examples()
    assert progress() == 1


def test_steps_that_the_scaler_skips_count_and_hold_the_schedule_back():
    def overflowing(script):
        script.weight.register_hook(lambda grad: grad * math.inf if len(script.rates) < 3 else grad)
        return transformers(script, scaler=torch.amp.GradScaler("cpu"), optim="adamw_torch")

    plain = overflowing(Script())
    assert plain.rates[:4] == [0.01] * 4
    assert overflowing(node()).timeline() == plain.timeline()
    assert progress() == 1


def test_weight_averaging_replaces_the_schedule_as_in_the_plain_script():
    def averaging(script):
        return lightning(script, pl.StochasticWeightAveraging(0.002, swa_epoch_start=2))

    assert averaging(node()).rates == averaging(Script()).rates


@in_both_trainers
def test_a_node_that_stops_early_advises_no_restart(train):
    events = []
    script = node(callbacks=[events.append])
    if train is lightning:
        train(script, pl.EarlyStopping("held_out", patience=1))
    else:
        train(script, hf.EarlyStoppingCallback(1), load_best_model_at_end=True)
    assert 0.6 < progress() < 0.7
    assert kit.of_kind(events, gm.events.Closed)[0].reason == "early"
    assert not kit.of_kind(events, gm.events.RunUnfinished)


def test_an_evaluation_of_other_weights_is_not_called_that_of_the_commit():
    def swap(trainer, module):
        module.weight.data.neg_()

    averaging = pl.LambdaCallback(on_validation_epoch_start=swap, on_validation_epoch_end=swap)
    lightning(node(), averaging, max_epochs=1)
    assert [evaluation.model for evaluation in evaluations_in(RUN)] == ["node"]


# After an attempt that has made no step


@in_both_trainers
@pytest.mark.parametrize("attempt", [{"size": 7, "max_steps": 10}, {"size": 3, "max_steps": 5}])
def test_an_attempt_without_a_step_fixes_no_length(train, attempt, caplog):
    plain = train(Script(), max_steps=10)
    train(node(fits=2), **attempt)
    first = train(node(dies_at=4), max_steps=10)
    second = train(node(), max_steps=10)
    # Where a step is no whole number of the run's samples, rounding may cost one more.
    assert first.rates + second.rates in (plain.rates, plain.rates + plain.rates[-1:])
    assert progress() == 1
    assert "total_samples" not in caplog.text


def test_a_batch_size_that_the_trainer_lowers_holds_in_a_fork_too():
    lowering = {"size": 4, "max_steps": 10, "auto_find_batch_size": True}
    plain = transformers(Script(fits=2), **lowering)
    assert transformers(node(fits=2), **lowering).rates == plain.rates
    Path(RUN).rename("short")
    assert main(["fork", "short", RUN, "--set", "total_samples=40"]) == 0
    assert len(transformers(node(), max_steps=20).rates) == 10


# Several nodes


@in_both_trainers
def test_nodes_that_take_turns_do_together_what_the_plain_script_does(train):
    plain = train(Script())
    turns = {"a": 8, "b": 19, "c": None}
    nodes = [train(node(learner_id=name, dies_at=batches)) for name, batches in turns.items()]
    assert [rate for script in nodes for rate in script.rates] == plain.rates
    assert sum((script.examples() for script in nodes), Counter()) == plain.examples()
    assert plain.evaluations == plain.checkpoints == [12, 24, 36]
    assert [script.evaluations for script in nodes] == [[], [4, 16], [9]]
    assert [sorted({*script.checkpoints}) for script in nodes] == [[], [4, 16], [9]]
    # Lightning begins the epochs that the node has missed, so that their hooks take effect.
    assert nodes[-1].epochs == ([0, 1, 2] if train is lightning else [2])


@pytest.fixture
def three_nodes(monkeypatch):
    """Each commit holds three times the node's samples, as beside two peers of its speed."""
    step = gm.Session.step

    def tripled(session, *, samples, loss=None):
        step(session, samples=3 * samples, loss=loss)

    monkeypatch.setattr(gm.Session, "step", tripled)
    # These peers read no data, so the job has to end by its samples.
    monkeypatch.setattr(TrainerSession, "whole_epochs", lambda *_: 0)


@pytest.mark.usefixtures("three_nodes")
@pytest.mark.parametrize("total", ["trainer", 3 * EXAMPLES])
@pytest.mark.parametrize(
    ("train", "arguments", "evaluations"),
    [
        (transformers, {}, [4, 8, 12]),
        (transformers, {"accumulation": 2}, [4, 8, 12]),
        # Lightning must know an epoch's last batch beforehand, so it sees the peers a step later.
        (lightning, {}, [5, 9, 12]),
        (lightning, {"accumulation": 2}, [6, 10, 12]),
        (lightning, {"val_check_interval": 0.5}, [3, 5, 7, 9, 11, 12]),
    ],
)
def test_a_node_that_makes_a_third_of_the_steps_goes_through_all_epochs(
    train, arguments, evaluations, total
):
    plain = train(Script(), **arguments)
    third = train(node(total_samples=total), **arguments)
    assert third.rates == plain.rates[::3]
    assert third.epochs == plain.epochs
    assert third.evaluations == sorted({*third.checkpoints}) == evaluations
    assert len(evaluations) == len(plain.evaluations)
    assert third.examples() == Counter(range(EXAMPLES))


@pytest.mark.usefixtures("three_nodes")
@in_both_trainers
def test_an_epoch_stays_a_pass_if_the_trainer_has_far_more_of_them_than_the_run(train):
    limit = "max_epochs" if train is lightning else "num_train_epochs"
    assert train(node(total_samples=3 * EXAMPLES), **{limit: 1000}).epochs == [0, 1, 2]


@in_both_trainers
def test_a_node_skips_no_epoch_that_it_needs_to_finish_the_run(train):
    lives = [train(node(total_samples=6 * EXAMPLES)) for _ in range(2)]
    assert [len(script.batches) for script in lives] == [36, 36]


@pytest.mark.usefixtures("three_nodes")
@in_both_trainers
def test_data_that_is_not_dealt_is_read_to_its_end(train):
    assert train(node(deal=False)).examples() == Counter(range(EXAMPLES))


@pytest.mark.usefixtures("three_nodes")
@pytest.mark.parametrize(
    ("train", "limit"),
    [(transformers, {}), (lightning, {}), (lightning, {"max_steps": 36, "max_epochs": -1})],
)
def test_a_node_resumes_after_an_epoch_that_the_run_has_ended(train, limit):
    first = train(node(dies_at=6), **limit)
    checkpoint = next(Path().rglob("*.ckpt")) if train is lightning else "out/checkpoint-4"
    second = train(node(learner_id="second"), resume=checkpoint, **limit)
    assert second.epochs[-2:] == [1, 2]  # Lightning 2.4 may begin the saved epoch again
    assert second.evaluations[-2:] == ([3, 6] if train is lightning else [2, 6])
    assert first.examples() + second.examples() == Counter(range(EXAMPLES))
    assert progress() == 1


def late_ranks(folder, cases):
    rank = str(torch.distributed.get_rank())
    os.environ.update(RANK=rank, LOCAL_RANK=rank, WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0")
    evaluations = []
    for number, (train, total, arguments) in enumerate(cases):
        os.chdir(folder / str(number))
        changes = ["optimizer", "weight_decay"] if train is transformers else []
        script = node(total_samples=total, changes=changes)
        evaluations.append(train(script, size=1, **arguments).evaluations)
    return evaluations


def test_the_ranks_of_a_node_end_their_epochs_together(tmp_path, monkeypatch):
    cases = [
        (lightning, "trainer", {"devices": 2, "strategy": "ddp"}),
        (transformers, 3 * EXAMPLES, {}),
    ]
    for number, (_, total, _) in enumerate(cases):
        (tmp_path / str(number)).mkdir()
        monkeypatch.chdir(tmp_path / str(number))
        lightning(node(total_samples=total, fits=2), size=8, max_epochs=12)  # makes no step
        lightning(node(total_samples=total, dies_at=8))
    assert on_ranks(2, late_ranks, tmp_path, cases) == [[[4, 16, 28]] * 2] * 2


def test_the_weights_of_a_trainers_loss_are_in_the_run():
    script = Script()
    callback = test_transformers.GradientMailCallback(RUN)
    trainer = test_transformers.trainer_with(callback, model=script, data=table(4), max_steps=2)
    trainer.loss = torch.nn.ModuleDict({"model": script, "classifier": torch.nn.Linear(2, 3)})
    trainer.optimizer = torch.optim.SGD(trainer.loss.parameters())
    trainer.train()
    schema = json.loads(Path(RUN, "manifest.json").read_text())["schema"]
    assert [spec["shape"] for spec in schema if spec["name"].startswith("_outside.")] == [
        [3, 2],
        [3],
    ]
