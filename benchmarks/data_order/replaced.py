"""Runs a seeded script on three nodes: once undisturbed, once with a node killed and replaced.

The run's creator, which is also its aggregator, gets SIGKILL. Its replacement starts with an empty
folder.
"""

import argparse
import json
import multiprocessing
import os
import tempfile
import time
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
from pretraining.numpy_model import CONTEXT, HELD_OUT, SYMBOLS, windows
from torch import Tensor, nn
from torch.utils.data import DataLoader

import gradientmail as gm

STEPS = 4500
BATCH = 32
RATE = 0.01
STEP_SECONDS = 0.04
KILLED_AT = 0.3
ALGORITHM = gm.DiLoCo.auto(total_samples=STEPS * BATCH)
ROWS: Any = torch.from_numpy(windows().astype("int64"))


class Net(nn.Module):
    """Predicts the next byte, as slowly as a larger model."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        head = nn.Linear(12 * CONTEXT, 64), nn.ReLU(), nn.Linear(64, SYMBOLS)
        self.layers = nn.Sequential(nn.Embedding(SYMBOLS, 12), nn.Flatten(), *head)

    def forward(self, rows: Tensor) -> dict[str, Tensor]:
        """The loss."""
        time.sleep(STEP_SECONDS)
        return {"loss": nn.functional.cross_entropy(self.layers(rows[:, :-1]), rows[:, -1])}


def plain(mailbox: Path) -> None:
    """The README's loop."""
    model = Net()
    loader = DataLoader(ROWS[HELD_OUT:], BATCH, shuffle=True)
    optimizer = torch.optim.AdamW(model.parameters())
    with gm.Session(model, mailbox, algorithm=ALGORITHM) as session:
        torch.manual_seed(session.seed)
        for rows in loader:
            if session.stopping:
                break
            optimizer.param_groups[0]["lr"] = RATE * (1 - (session.progress or 0))
            optimizer.zero_grad()
            (loss := model(rows)["loss"]).backward()
            optimizer.step()
            session.step(samples=len(rows), loss=loss)


def transformers(mailbox: Path) -> None:
    """A ``Trainer`` with its default seed and linear schedule."""
    from transformers import PrinterCallback, Trainer, TrainingArguments

    from gradientmail.integrations.transformers import GradientMailCallback

    quiet: dict[str, Any] = {"use_cpu": True, "report_to": "none", "disable_tqdm": True}
    arguments = TrainingArguments(
        "out", max_steps=STEPS, per_device_train_batch_size=BATCH, learning_rate=RATE, **quiet
    )
    trainer = Trainer(
        Net(),
        arguments,
        data_collator=lambda rows: {"rows": torch.stack(rows)},
        train_dataset=ROWS[HELD_OUT:],
        callbacks=[GradientMailCallback(mailbox, algorithm=ALGORITHM)],
    )
    trainer.remove_callback(PrinterCallback)
    trainer.train()


def lightning(mailbox: Path) -> None:
    """A module with a cosine schedule."""
    from lightning import LightningModule, Trainer

    from gradientmail.integrations.lightning import GradientMailCallback

    class Module(Net, LightningModule):
        def training_step(self, rows: Tensor) -> Any:
            return self(rows)

        def configure_optimizers(self) -> Any:
            optimizer = torch.optim.AdamW(self.parameters(), RATE)
            cosine = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
            return [optimizer], [{"scheduler": cosine, "interval": "step"}]

    callback = GradientMailCallback(mailbox, algorithm=ALGORITHM)
    trainer = Trainer(accelerator="cpu", max_steps=STEPS, barebones=True, callbacks=[callback])
    trainer.fit(Module(), DataLoader(ROWS[HELD_OUT:], BATCH, shuffle=True))


SCRIPTS = {script.__name__: script for script in (plain, transformers, lightning)}


def progress(mailbox: Path) -> float:
    """The committed samples, as a share of ``total_samples``."""
    newest = max(mailbox.glob("rounds/[0-9]*.json"), default=None)
    record = json.loads(newest.read_bytes()) if newest else {"samples": 0}
    return 1.0 if "sealed" in record else record["samples"] / (STEPS * BATCH)


def measure(name: str, root: str, *, kills: bool) -> dict[str, object]:
    """Run the nodes to their end."""
    mailbox = Path(root, "run")
    nodes = list[Any]()

    def node() -> None:
        os.chdir(tempfile.mkdtemp(dir=root))
        SCRIPTS[name](mailbox)

    def start_at(share: float) -> None:
        while progress(mailbox) < share and nodes[0].is_alive():
            time.sleep(0.2)
        nodes.append(multiprocessing.get_context("fork").Process(target=node, daemon=True))
        nodes[-1].start()

    for share in (0, 1e-9, 1e-9):
        start_at(share)
    if kills:
        start_at(KILLED_AT)
        nodes[0].kill()
    for process in nodes:
        process.join()
    gm.align(model := Net(), mailbox)
    loss = model(ROWS[:HELD_OUT])["loss"].item()
    exits = [process.exitcode for process in nodes]
    return {"script": name, "loss": loss, "progress": progress(mailbox), "exits": exits}


def main() -> None:
    """Print one line of JSON for each run."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=SCRIPTS, nargs="+", default=SCRIPTS)
    torch.set_num_threads(1)
    for name in parser.parse_args().only:
        if name != "plain":
            import_module(f"gradientmail.integrations.{name}")  # once, before the forks
        for kills in (False, True):
            with tempfile.TemporaryDirectory() as root:
                print(json.dumps(measure(name, root, kills=kills)), flush=True)
