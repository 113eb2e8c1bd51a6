"""Fine-tune a language model from the Hugging Face hub in two processes that share only a folder.

    uv run --group trainers examples/finetune.py           all parameters of distilgpt2
    uv run --group trainers examples/finetune.py --lora    a LoRA adapter

The text is the source of the Python standard library. Each process runs an ordinary ``Trainer`` on
its own part of it, with ``GradientMailCallback``. Then one process takes as many steps alone, and
the script prints the held-out losses for comparison.
"""

import argparse
import multiprocessing
import os
import random
import sys
import sysconfig
import tempfile
from pathlib import Path

import torch
import transformers
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

import gradientmail as gm
from gradientmail.integrations.transformers import GradientMailCallback
from gradientmail.patterns.barrier import Barrier

NODES, CONTEXT, BATCH, HELD_OUT = 2, 64, 2, 48

type Rows = list[dict[str, torch.Tensor]]


def load_model(options: argparse.Namespace) -> torch.nn.Module:
    """The pretrained model, with a new adapter if one is asked for."""
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_pretrained(options.model).float()
    if not options.lora:
        return model
    from peft import LoraConfig, get_peft_model

    transposed = model.config.model_type == "gpt2"
    adapter = LoraConfig(
        task_type="CAUSAL_LM", target_modules="all-linear", lora_alpha=32, fan_in_fan_out=transposed
    )
    return get_peft_model(model, adapter)


def passages(options: argparse.Namespace, part: int, count: int) -> Rows:
    """Draw random passages from one part of the files.

    Node ``n`` trains on part ``n``. The last part, number ``NODES``, is held out.
    """
    tokenizer = AutoTokenizer.from_pretrained(options.model)
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))[part :: NODES + 1]
    words = [word for file in files for word in file.read_text("utf-8").split()]
    starts = random.Random(part).choices(range(len(words) - CONTEXT), k=count)
    texts = [" ".join(words[start : start + CONTEXT]) for start in starts]
    tokens = tokenizer(texts, truncation=True, max_length=CONTEXT, return_tensors="pt").input_ids
    return [{"input_ids": ids, "labels": ids} for ids in tokens]


class Report(transformers.TrainerCallback):
    """Prints a short line for each entry of the trainer's log."""

    def on_log(self, args, state, _control, logs, **_) -> None:  # noqa: ANN001, ANN003
        """Print the loss. ``GradientMailCallback`` adds the ``gradientmail/`` keys to ``logs``."""
        if "loss" in logs:
            line = f"{args.run_name:6}  step {state.global_step:3}  loss {logs['loss']:.3f}"
            if learners := logs.get("gradientmail/learners"):
                line += f"  round {logs['gradientmail/round']}  learners {learners}"
            print(line, flush=True)


class BeginTogether(transformers.TrainerCallback):
    """Waits for the other nodes. Add it after ``GradientMailCallback``, which joins the run."""

    def __init__(self, mailbox: Path, learner_id: str) -> None:
        """``learner_id`` is the id of this node's session."""
        self.barrier = Barrier(mailbox=mailbox, learner_id=learner_id)

    def on_train_begin(self, *_, **__) -> None:  # noqa: ANN002, ANN003
        """In so short a run, the first node could otherwise finish before the second begins."""
        self.barrier.wait("start", parties=NODES, timeout=600)


def train(options: argparse.Namespace, node: int, folder: Path, *, alone: bool) -> torch.nn.Module:
    """Train on the node's part of the text."""
    name = "alone" if alone else f"node-{node}"
    arguments = TrainingArguments(
        str(folder / name),
        run_name=name,
        max_steps=options.steps,
        per_device_train_batch_size=BATCH,
        learning_rate=options.learning_rate or (2e-3 if options.lora else 1e-4),
        seed=node,
        logging_steps=12,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        dataloader_pin_memory=False,
    )
    data = passages(options, node, options.steps * BATCH)
    trainer = Trainer(load_model(options), arguments, train_dataset=data, callbacks=[Report()])
    trainer.remove_callback(transformers.PrinterCallback)
    if not alone:
        torch.set_num_threads(max(1, (os.cpu_count() or 1) // NODES))
        trainer.add_callback(GradientMailCallback(folder / "run", learner_id=name))
        trainer.add_callback(BeginTogether(folder / "run", name))
    trainer.train()
    return trainer.model


def train_together(options: argparse.Namespace, folder: Path) -> None:
    """Run a process for each node, as separate machines would."""
    spawn = multiprocessing.get_context("spawn")
    processes = [
        spawn.Process(target=train, args=(options, n, folder), kwargs={"alone": False}, daemon=True)
        for n in range(NODES)
    ]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    if any(process.exitcode for process in processes):
        sys.exit("a node has failed")


@torch.no_grad()
def loss_on(rows: Rows, model: torch.nn.Module) -> float:
    """The model's mean loss per token on ``rows``."""
    model.cpu().eval()
    losses = [model(**batch).loss for batch in torch.utils.data.DataLoader(rows, 4)]
    return torch.stack(losses).mean().item()


def main() -> None:
    """Train together, then alone, and compare."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a name or a folder")
    parser.add_argument("--lora", action="store_true", help="train a LoRA adapter")
    parser.add_argument("--steps", type=int, default=24, help="steps per process (default 24)")
    parser.add_argument("--learning-rate", type=float, help="default 1e-4, with --lora 2e-3")
    options = parser.parse_args()
    if options.steps < 1:
        parser.error("--steps must be 1 or more")

    print(f"loading {options.model}", flush=True)
    model, held_out = load_model(options), passages(options, NODES, HELD_OUT)
    losses = {"before": loss_on(held_out, model)}
    with tempfile.TemporaryDirectory(prefix="finetune-") as name:
        folder = Path(name)
        print(f"to watch the run: gradientmail status {folder / 'run'}", flush=True)
        train_together(options, folder)
        gm.align(model, folder / "run")
        losses["alone"] = loss_on(held_out, train(options, 0, folder, alone=True))
        losses["together"] = loss_on(held_out, model)
    print("held-out loss:", ", ".join(f"{name} {loss:.3f}" for name, loss in losses.items()))


if __name__ == "__main__":
    main()
