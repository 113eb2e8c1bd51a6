"""A trainer that ends before its job fails the process, and one that ends the job has its model."""

import signal
import time
from datetime import timedelta

import lightning as L
import pytest
import torch
from lightning.pytorch.callbacks import EarlyStopping, LambdaCallback, ModelCheckpoint
from tests.integrations import kit
from tests.integrations.kit import LOCKSTEP, RUN, rows
from tests.integrations.modules import QUIET, Module
from tests.integrations.test_transformers import at, trained
from torch.utils.data import DataLoader

import gradientmail as gm
from gradientmail.integrations import lightning, transformers
from gradientmail.session import exit_status
from gradientmail.session.lookup import run_id_in

PLANNED = {"total_samples": "trainer", "stop_on": [signal.SIGUSR1]}


def status():
    """What this process would exit with."""
    return exit_status.of_run(run_id_in(RUN))


def preempt(*_):
    signal.raise_signal(signal.SIGUSR1)


def stop(*_):
    kit.ask_to_stop(0)
    time.sleep(1)


def fit(*callbacks, module=None, options=PLANNED, **arguments):
    callbacks = [lightning.GradientMailCallback(RUN, **options), *callbacks]
    trainer = L.Trainer(callbacks=callbacks, **QUIET | {"max_epochs": 5} | arguments)
    trainer.fit(module or Module(), DataLoader(rows(40), 1), DataLoader(rows(2), 2))


@pytest.mark.parametrize(("event", "expected"), [(preempt, 128 + signal.SIGUSR1), (stop, 4)])
def test_an_interrupted_trainer_fails_until_it_has_finished_the_job(event, expected):
    def train(*others):
        trained(transformers.GradientMailCallback(RUN, **PLANNED), *others, max_steps=200)

    train(at("on_step_begin", 4, event))
    assert status() == expected
    train()
    assert status() == 0


def test_a_trainer_with_smaller_batches_fails_at_its_own_limit():
    def train(batch_size, *others):
        callback = transformers.GradientMailCallback(RUN, **PLANNED, resume=False)
        trained(callback, *others, max_steps=20, per_device_train_batch_size=batch_size)

    train(4, at("on_step_begin", 2, preempt))
    train(1)
    assert status() == 3


def test_a_plan_that_is_shorter_only_by_rounding_finishes_the_job():
    def train(batch_size, *others):
        callback = lightning.GradientMailCallback(RUN, **PLANNED, resume=False)
        trainer = L.Trainer(callbacks=[callback, *others], max_epochs=1, **QUIET)
        trainer.fit(Module(), DataLoader(rows(40), batch_size))

    def note(trainer, *_):
        is_whole.append(trainer.callbacks[0].session.job.is_whole_job)

    is_whole = []
    train(3, LambdaCallback(on_train_epoch_start=preempt))  # 14 steps count as 42 examples
    train(2, LambdaCallback(on_train_batch_start=note))
    assert set(is_whole) == {True}
    assert status() == 0


def test_lightnings_time_limit_fails_but_its_early_stopping_does_not():
    fit(max_time=timedelta(milliseconds=1))
    assert status() == 3
    fit(EarlyStopping("held_out", min_delta=1e9, patience=0))
    assert status() == 0


def test_lightnings_own_handler_for_sigterm_does_not_exit_with_0():
    terminate = LambdaCallback(on_train_batch_end=lambda *_: signal.raise_signal(signal.SIGTERM))
    with pytest.raises(SystemExit):
        fit(terminate)
    assert status() == 143


class Counting(Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("updates", torch.zeros(()))

    def on_train_batch_end(self, *_):
        self.updates += 1


@pytest.mark.parametrize("options", [PLANNED, LOCKSTEP], ids=["with a length", "without"])
def test_the_run_has_the_last_update_in_a_modules_batch_end(options):
    saver = ModelCheckpoint("out", "last", every_n_train_steps=10, enable_version_counter=False)
    fit(saver, module=(module := Counting()), options=options, max_epochs=1)
    gm.align(exported := Counting(), RUN)
    saved = torch.load("out/last.ckpt", weights_only=False)["state_dict"]
    assert (module.updates, exported.updates, saved["updates"]) == (40, 40, 40)
    assert kit.same(saved, exported.state_dict())
    assert "on_train_batch_end" not in vars(module) | vars(saver)
