"""Jobs of transformers and Lightning that fail after a checkpoint, and then resume from it."""

import json
import shutil
import tempfile
from contextlib import chdir, suppress
from pathlib import Path

import lightning
import torch
import transformers
from torch import nn
from torch.utils.data import DataLoader

import gradientmail as gm
from gradientmail.integrations import lightning as lightning_node
from gradientmail.integrations import transformers as transformers_node

WAITING = gm.DiLoCo.auto(sync_every=2, fragments=1, overlap_steps=0, sync_warmup=0)
NODE = {"total_samples": "trainer", "learner_id": "node", "algorithm": WAITING}
ROWS = 30
STEPS = 20


class Failure(Exception):
    """Ends a job between two checkpoints."""


class Weight(nn.Module):
    """A trained weight, and a frozen moving average of it that the run does not synchronize."""

    def __init__(self, fails_after):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(3))
        self.average = nn.Parameter(torch.zeros(3), requires_grad=False)
        self.fails_after = fails_after
        self.optimizer = None
        self.steps = []

    def forward(self, row):
        if len(self.steps) == self.fails_after:
            raise Failure
        self.steps.append({"rows": row.tolist(), "rate": self.optimizer().param_groups[0]["lr"]})
        self.average.data.lerp_(self.weight.data, 0.1)
        return {"loss": (self.weight - row[:, None] / ROWS).square().mean()}

    def outcome(self):
        return {"steps": self.steps, "weights": [*self.weight.tolist(), *self.average.tolist()]}


def train_with_transformers(fails_after=None):
    """Train in the working directory."""
    model = Weight(fails_after)
    model.optimizer = lambda: trainer.optimizer
    arguments = transformers.TrainingArguments(
        "output",
        max_steps=STEPS,
        per_device_train_batch_size=3,
        learning_rate=0.05,
        warmup_steps=3,
        use_cpu=True,
        save_steps=6,
        report_to="none",
        disable_tqdm=True,
    )
    trainer = transformers.Trainer(
        model,
        arguments,
        train_dataset=[{"row": row} for row in range(ROWS)],
        callbacks=[transformers_node.GradientMailCallback("run", **NODE)],
    )
    with suppress(Failure):
        trainer.train()
    return model.outcome()


class Module(lightning.LightningModule):
    def __init__(self, model):
        super().__init__()
        self.model = model

    def training_step(self, rows, _):
        return self.model(rows)["loss"]

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW([self.model.weight], 0.05)
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def train_with_lightning(fails_after=None):
    """Train in the working directory."""
    model = Weight(fails_after)
    model.optimizer = lambda: trainer.optimizers[0]
    trainer = lightning.Trainer(
        default_root_dir="output",
        accelerator="cpu",
        max_steps=STEPS,
        callbacks=[lightning_node.GradientMailCallback("run", **NODE)],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    with suppress(Failure):
        trainer.fit(Module(model), DataLoader(range(ROWS), batch_size=3))
    return model.outcome()


TRAINERS = {"transformers": (train_with_transformers, 6), "lightning": (train_with_lightning, 10)}
"""Each job, and the step of its first checkpoint."""


def resumed(recorded: Path, folder: Path) -> dict:
    """Start a recorded job again in ``folder``. Returns its steps and its final weights."""
    shutil.copytree(recorded, folder, dirs_exist_ok=True)
    train, _ = TRAINERS[recorded.name]
    with chdir(folder):
        return train()


def record_checkpoints(folder: Path) -> None:
    """Write each failed job's run and output folder, and what the release made of them next."""
    for name, (train, saved_at) in TRAINERS.items():
        with tempfile.TemporaryDirectory() as first:
            with chdir(first):
                train(fails_after=saved_at + 1)
            shutil.copytree(first, folder / name)
        with tempfile.TemporaryDirectory() as second:
            outcome = resumed(folder / name, Path(second))
        (folder / name / "next.json").write_text(json.dumps(outcome) + "\n")
