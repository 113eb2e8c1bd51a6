"""After a signal of ``stop_on``, a trainer saves before it does anything slow."""

import multiprocessing
import os
import shutil
import signal
from pathlib import Path

import lightning as L
import pytest
import torch
from lightning.pytorch.callbacks import EarlyStopping, LambdaCallback
from tests.integrations import kit
from tests.integrations.kit import LOCKSTEP, RUN, commit, language_model, rows, same, weights
from tests.integrations.modules import Module
from tests.integrations.test_lightning import fitted
from tests.integrations.test_transformers import BEST, BY_EPOCH, at, logged, trained, trainer_with
from torch.utils.data import DataLoader

import gradientmail as gm
from gradientmail.integrations import lightning, transformers

OPTIONS = LOCKSTEP | {"stop_on": [signal.SIGTERM, signal.SIGHUP]}
NINE = {9, 10} if L.__version__.startswith("2.4.") else {9}
"""Lightning 2.4 may repeat a batch when it resumes."""


def preempt(*_):
    for worker in multiprocessing.active_children():
        assert os.system(f"kill -TERM {worker.pid}; kill -HUP {worker.pid}") == 0
        worker.join(0.3)
    signal.raise_signal(signal.SIGTERM)


def at_step(hook, step, action):
    return LambdaCallback(**{hook: lambda trainer, *_: trainer.global_step == step and action()})


def merged():
    return sum(part["steps"] for part in kit.participants())


def files(pattern):
    return {str(path): path.stat().st_mtime_ns for path in Path().glob(pattern)}


@pytest.fixture
def before_closing(monkeypatch, tmp_path_factory):
    """A copy of the test's folder, as a kill at the start of the first ``close`` leaves it."""
    copy = tmp_path_factory.mktemp("killed") / "copy"
    close = gm.Session._close

    def copying(self, reason):
        if not copy.exists():
            shutil.copytree(".", copy, ignore=shutil.ignore_patterns("runs"))
        close(self, reason)

    monkeypatch.setattr(gm.Session, "_close", copying)
    return copy


@pytest.mark.parametrize("arguments", [{}, BEST, BY_EPOCH, {"dataloader_num_workers": 1}])
def test_transformers_saves_once_and_then_publishes(arguments, before_closing, monkeypatch):
    callback = transformers.GradientMailCallback(RUN, **OPTIONS)
    trainer = trained(callback, at("on_step_begin", 4, preempt), max_steps=400, **arguments)
    assert (trainer.state.global_step, merged(), callback.stop_signal) == (5, 5, signal.SIGTERM)
    assert len(logged(trainer, "eval_loss")) == ("eval_strategy" in arguments)
    saved = files("out/checkpoint-5/*")
    assert {"trainer_state.json", "gradientmail.pt"} <= {Path(path).name for path in saved}
    monkeypatch.chdir(before_closing)
    assert files("out/checkpoint-5/*") == saved


@pytest.mark.parametrize("arguments", [BEST, BY_EPOCH])
def test_transformers_breaks_off_an_evaluation_and_resumes(arguments):
    callback = transformers.GradientMailCallback(RUN, **OPTIONS)
    trainer = trained(callback, at("on_prediction_step", 3, preempt), max_steps=9, **arguments)
    assert (trainer.state.global_step, merged(), logged(trainer, "eval_loss")) == (3, 3, [])
    assert same(weights(trainer.model), commit(language_model()))
    trainer_with(callback, max_steps=9, **arguments).train("out/checkpoint-3")
    assert (merged(), callback.stop_signal) == (9, None)


@pytest.mark.parametrize("workers", [0, 1])
def test_lightning_saves_once_and_then_publishes(workers, before_closing, monkeypatch):
    callback = lightning.GradientMailCallback(RUN, **OPTIONS)
    data = DataLoader(rows(40), 2, num_workers=workers)
    trainer = fitted(callback, at_step("on_train_batch_start", 4, preempt), data=data)
    assert (trainer.global_step, merged(), callback.stop_signal) == (5, 5, signal.SIGTERM)
    saved = files("checkpoints/*")
    assert list(saved) == ["checkpoints/epoch=0-step=5.ckpt"]
    monkeypatch.chdir(before_closing)
    assert files("checkpoints/*") == saved


@pytest.mark.parametrize(("every", "step"), [(3, 6), (2, 5)])
def test_lightning_saves_inside_a_validation_and_resumes(every, step):
    callback = lightning.GradientMailCallback(RUN, **OPTIONS)
    found = {}
    look = at_step("on_validation_epoch_end", step, lambda: found.update(files("checkpoints/*")))
    arguments = {"max_epochs": 3, "val_check_interval": every}
    fitted(callback, at_step("on_validation_batch_start", step, preempt), look, **arguments)
    (path,) = found
    assert torch.load(path)["global_step"] == merged() == step
    assert fitted(callback, resume=path, **arguments).global_step == merged() in NINE


class Halving(Module):
    def configure_optimizers(self):
        optimizer = super().configure_optimizers()
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]


@pytest.mark.parametrize(
    ("hook", "step"),
    [("on_train_batch_start", 4), ("on_train_batch_start", 5), ("on_validation_batch_start", 6)],
)
@pytest.mark.parametrize("limit", [{"max_epochs": 3}, {"max_epochs": -1, "max_steps": 9}])
def test_lightning_resumes_with_the_next_batch(hook, step, limit):
    """An epoch's end without its validation would make ``EarlyStopping`` raise."""
    callbacks = lightning.GradientMailCallback(RUN, **OPTIONS), EarlyStopping("held_out")
    fitted(*callbacks, at_step(hook, step, preempt), module=Halving(), **limit)
    (path,) = files("checkpoints/epoch=1-*")
    trainer = fitted(*callbacks, module=Halving(), resume=path, **limit)
    assert trainer.global_step == merged() in NINE
    if len(NINE) == 1:  # Lightning 2.4 also repeats a scheduler's step, even without the callback
        assert trainer.optimizers[0].param_groups[0]["lr"] == 0.1 / 8
