"""What the other nodes learn of a trainer: its settings, and why it has left."""

import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path

import lightning as L
import pytest
import torch
from peft import LoraConfig, get_peft_model
from tests.integrations.kit import RUN, language_model, rows
from tests.integrations.modules import QUIET, Module
from tests.integrations.test_transformers import trainer_with
from tests.session.test_departures import recorded
from torch.utils.data import DataLoader
from transformers import TrainerCallback

import gradientmail as gm
from gradientmail.integrations import lightning as for_lightning
from gradientmail.integrations import transformers as for_transformers

OPTIONS = {
    "algorithm": gm.DiLoCo.auto(sync_every=2, fragments=1, overlap_steps=0),
    "total_samples": "trainer",
    "poll_interval": 0.01,
}


def with_transformers(name, alpha=8, checkpoint=None, **arguments):
    class Stop(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_training_stop = steps_left.pop() == 0

    steps_left = list(range(6))
    config = LoraConfig(r=2, lora_alpha=alpha, target_modules=["q_proj", "v_proj"])
    arguments = {
        "max_steps": 40,
        "lr_scheduler_type": "cosine",
        "warmup_steps": 4,
        "save_steps": 4,
        "output_dir": name,
        "gradient_checkpointing_kwargs": {"use_reentrant": False},  # the default of transformers 5
    } | arguments
    callback = for_transformers.GradientMailCallback(RUN, learner_id=name, **OPTIONS)
    model = get_peft_model(language_model(), config)
    trainer = trainer_with(Stop(), callback, model=model, data=rows(64), **arguments)
    trainer.train(resume_from_checkpoint=checkpoint)


@pytest.mark.parametrize(
    ("second", "expected"),
    [
        ({"learning_rate": 0.001}, "optimizer.0.lr is 0.001 here, and 0.01"),
        ({"alpha": 32}, "adapter.default.lora_alpha is 32 here, and 8"),
        ({"max_steps": 80}, "steps is 80 here, and 40"),
        ({"max_grad_norm": 0.01}, "trainer.max_grad_norm is 0.01 here"),
        ({"seed": 1}, None),
        ({"per_device_train_batch_size": 4, "max_steps": 20, "learning_rate": 0.02}, None),
        ({"gradient_accumulation_steps": 2, "max_steps": 20, "warmup_steps": 2}, None),
        ({"bf16": True, "gradient_checkpointing": True, "optim": "adamw_torch"}, None),
        ({"run_name": "other", "logging_steps": 3, "hub_token": "hf_secret"}, None),
        ({"checkpoint": "a/checkpoint-4"}, None),
    ],
)
def test_transformers_nodes_differ_only_in_what_should_be_equal(second, expected):
    with_transformers("a", hub_token="hf_secret")
    with refused_for(expected):
        with_transformers("b", **second)
    assert all(
        "secret" not in path.read_text() for path in Path(RUN, "starts/jobs").glob("*/*.json")
    )


def refused_for(message):
    return pytest.raises(gm.RunConfigMismatch, match=message) if message else nullcontext()


def with_lightning(name, rate=0.1, checkpoint=None):
    class Scheduled(Module):
        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), lr=rate)
            scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, rate, total_steps=64)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

        def on_train_batch_end(self, *_):
            self.trainer.should_stop = len(self.losses) >= 6

    callback = for_lightning.GradientMailCallback(RUN, learner_id=name, **OPTIONS)
    trainer = L.Trainer(callbacks=[callback], max_epochs=2, default_root_dir=name, **QUIET)
    trainer.fit(Scheduled(), DataLoader(rows(64), 2), ckpt_path=checkpoint)
    trainer.save_checkpoint(f"{name}.ckpt")


@pytest.mark.parametrize("second", [{"rate": 0.01}, {"checkpoint": "a.ckpt"}])
def test_lightning_nodes_differ_in_their_rate_but_not_by_a_checkpoint(second):
    with_lightning("a")
    with refused_for("optimizer.0.lr is 0.01 here, and 0.1" * ("rate" in second)):
        with_lightning("b", **second)


def test_lightning_records_the_error_of_a_callback():
    failing = L.pytorch.callbacks.LambdaCallback(on_train_batch_end=lambda *_: 1 / 0)
    callback = for_lightning.GradientMailCallback(RUN, learner_id="a", **OPTIONS)
    trainer = L.Trainer(callbacks=[failing, callback], max_epochs=1, **QUIET)
    with pytest.raises(ZeroDivisionError):
        trainer.fit(Module(), DataLoader(rows(8), 2))
    assert recorded(RUN) == {"a": ("failed", "ZeroDivisionError")}


SCRIPT = """
import os, signal, sys, time
from tests.integrations.test_transformers import TrainerCallback, trainer_with

class Ending(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if state.global_step == 3 and sys.argv[1] == "error":
            raise RuntimeError("CUDA error: unspecified launch failure")
        if state.global_step == 3:
            os.kill(os.getppid(), signal.SIGHUP)
        time.sleep(0.05)

trainer_with(Ending(), max_steps=10_000).train()
"""


@pytest.mark.parametrize(
    ("ending", "status", "detail"),
    [("error", 1, "RuntimeError: CUDA error"), ("hangup", 129, "SIGHUP")],
)
@pytest.mark.one_case
def test_a_command_under_run_records_its_failure(ending, status, detail, monkeypatch, pytestconfig):
    monkeypatch.setenv("PYTHONPATH", str(pytestconfig.rootpath))
    node = [sys.executable, "-m", "gradientmail", "run", RUN, "--node", "a", "--"]
    ended = subprocess.run([*node, sys.executable, "-c", SCRIPT, ending], check=False)
    reason, found = recorded(RUN)["a"]
    assert (ended.returncode, reason, found[: len(detail)]) == (status, "failed", detail)
