"""An ordinary script for each trainer, and a program that starts its nodes again and again.

``python lives.py TRAINER`` imports the trainer once. It then reads lists of lives as lines of JSON,
forks a process for each life, and answers with their exit statuses. The lives of a line run at the
same time. The scripts know nothing of GradientMail: they get it as under ``gradientmail run``.
"""

import gc
import json
import os
import signal
import sys
import tempfile
import time
import traceback
from dataclasses import dataclass, replace
from pathlib import Path

import torch

EXAMPLES = 48
EPOCHS = 6
PLAIN_BATCH = 2


@dataclass(frozen=True)
class Life:
    """One start of a node."""

    folder: str
    """The script's working folder."""
    mailbox: str = ""
    name: str | None = None
    batch: int = PLAIN_BATCH
    signal: int = 0
    """The signal that the process gets in its batch number ``at``."""
    at: int = 0
    while_saving: bool = False
    """Whether the signal waits for the first checkpoint after that batch."""
    resume: bool = True
    is_lockstep: bool = False
    """Whether each step waits for its commit, so that the history repeats exactly."""
    rate: float = 0.0125
    decays: bool = True
    constant: float | None = None
    """The value of a buffer that training does not change, if the model has one."""
    saves: str = "all"
    """What its checkpoints hold: "all", only the "weights", or "no buffers"."""


class Weights(torch.nn.Module):
    """Training lowers the weight for ever. The held-out loss is lowest after about two epochs."""

    def __init__(self, life):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(2))
        self.register_buffer("constant", life and life.constant and torch.tensor(life.constant))
        self.life = life
        self.batches = 0

    def forward(self, labels):
        if not self.training:
            return {"loss": held_out_loss(self.weight)}
        self.batches += 1
        assert self.constant == self.life.constant
        time.sleep(0.005)
        self.meet_fate(is_saving=False)
        return {"loss": self.weight.sum()}

    def meet_fate(self, *, is_saving):
        life = self.life
        if life.signal and self.batches >= life.at and is_saving == life.while_saving:
            note("signals", life.signal)
            self.life = replace(life, signal=0)
            signal.raise_signal(life.signal)


def held_out_loss(weight):
    return (weight - 0.5).abs().mean()


def note(journal, value):
    with Path(f"{journal}.txt").open("a") as file:
        file.write(f"{value}\n")


def table(count):
    return [{"labels": number} for number in range(count)]


def transformers(life):
    import transformers as hf

    class Notes(hf.TrainerCallback):
        def on_evaluate(self, args, state, control, metrics, **_):
            self.loss = state.global_step, metrics["eval_loss"]

        def on_save(self, args, state, control, **_):
            step, loss = getattr(self, "loss", (None, None))
            if step == state.global_step:
                note("saved", loss)

    class Trainer(hf.Trainer):
        def _save_rng_state(self, output_dir):
            self.model.meet_fate(is_saving=True)
            super()._save_rng_state(output_dir)

    arguments = hf.TrainingArguments(
        "out",
        per_device_train_batch_size=life.batch,
        num_train_epochs=EPOCHS,
        learning_rate=life.rate,
        lr_scheduler_type="linear" if life.decays else "constant",
        save_only_model=life.saves == "weights",
        eval_strategy="epoch",
        save_strategy="epoch",
        load_best_model_at_end=True,
        save_total_limit=2,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
    )
    data = {"train_dataset": table(EXAMPLES), "eval_dataset": table(2)}
    trainer = Trainer(Weights(life), arguments, callbacks=[Notes()], **data)
    trainer.train()
    trainer.save_model()


def lightning(life):
    import lightning as L
    from torch.utils.data import DataLoader

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Weights(life)

        def training_step(self, batch):
            return self.model(**batch)

        def validation_step(self, batch):
            self.log("held_out", self.model(**batch)["loss"])

        def on_save_checkpoint(self, checkpoint):
            if life.saves == "no buffers":
                checkpoint["state_dict"].pop("model.constant", None)
            self.model.meet_fate(is_saving=True)

        def configure_optimizers(self):
            optimizer = torch.optim.Adam(self.parameters(), life.rate)
            steps = self.trainer.estimated_stepping_batches
            linear = torch.optim.lr_scheduler.LinearLR(
                optimizer, 1.0, float(not life.decays), steps
            )
            return [optimizer], [{"scheduler": linear, "interval": "step"}]

    class Best(L.pytorch.callbacks.ModelCheckpoint):
        def _save_monitor_checkpoint(self, trainer, metrics):
            super()._save_monitor_checkpoint(trainer, metrics)
            note("saved", float(self.best_model_score))

    saves = {"save_last": True, "save_weights_only": life.saves == "weights"}
    trainer = L.Trainer(
        max_epochs=EPOCHS,
        callbacks=[Best("out", "best", monitor="held_out", **saves)],
        accelerator="cpu",
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        num_sanity_val_steps=0,
    )
    loader = DataLoader(table(EXAMPLES), life.batch, shuffle=True)
    trainer.fit(Module(), loader, DataLoader(table(2), 2))


SCRIPTS = {"transformers": transformers, "lightning": lightning}


def live(script, life):
    """Be the command of one ``gradientmail run``, and return the exit status."""
    import gradientmail as gm
    from gradientmail.events.reporting import STORY
    from gradientmail.utils.launch_folder import VARIABLE, LaunchFolder

    os.chdir(life.folder)
    os.environ[VARIABLE] = tempfile.mkdtemp(dir=Path(life.mailbox).parent)
    timing = {"sync_every": 1, "overlap_steps": 0} if life.is_lockstep else {"sync_every": 3}
    LaunchFolder.inherited().write_arguments(
        {
            "mailbox": life.mailbox,
            "level": STORY,
            "algorithm": gm.DiLoCo.auto(sync_warmup=0, fragments=1, **timing),
            "resume": life.resume,
            "restart": True,
            "changes": ["lr", "lr_scheduler_type", "end_factor", "frozen"],
            "learner_id": life.name,
            "lease_timeout": 4.0,
            "poll_interval": 0.01,
        }
    )
    try:
        script(life)
    except SystemExit as ending:
        return ending.code
    except BaseException:
        traceback.print_exc()
        return 1
    return 0


def serve(trainer):
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # the trainers print too
    __import__(f"gradientmail.integrations.launch.{trainer}")
    __import__("torch._dynamo")  # the first optimizer would import it in each process
    __import__("gradientmail.backend.torch")
    __import__("gradientmail.backend.numpy")
    if trainer == "lightning":  # the first trainer of a process searches the installed packages
        __import__("lightning").Trainer(accelerator="cpu", logger=False)
    gc.freeze()  # a collection in a child would copy every page that holds an object
    for line in sys.stdin:
        children = []
        for life in json.loads(line):
            children.append(os.fork())
            if not children[-1]:
                os._exit(live(SCRIPTS[trainer], Life(**life)))
        statuses = [os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) for child in children]
        print(json.dumps(statuses), file=answers, flush=True)


if __name__ == "__main__":
    serve(sys.argv[1])
