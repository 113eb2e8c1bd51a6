"""Fine-tune a model from the Hugging Face hub with TRL. Start the same command on every machine.

    python finetune.py MAILBOX                                       all parameters of distilgpt2
    python finetune.py MAILBOX --lora --model NAME --dataset NAME    an adapter, on your data
    torchrun --standalone --nproc-per-node gpu finetune.py MAILBOX   all GPUs, as one node

MAILBOX is a folder that all machines reach, or a bucket such as s3://bucket/run. The nodes share
the steps that one machine would make. They may come and go: after SIGTERM a node hands in its last
steps and exits with 143, and the same command joins again. It needs the packages trl and peft.
"""

import argparse
import os
import signal
import sys
import sysconfig
import time
from pathlib import Path
from random import Random

import torch
from datasets import Dataset, load_dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM, AutoTokenizer
from trl import SFTConfig, SFTTrainer

from gradientmail.integrations.transformers import GradientMailCallback


def python_source() -> Dataset:
    """Short passages of Python's own source, for a first try."""
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    text = " ".join(word for file in files for word in file.read_text("utf-8").split())
    starts = Random(0).sample(range(0, len(text), 200), 480)
    return Dataset.from_dict({"text": [text[start : start + 200] for start in starts]})


def new_trainer(options: argparse.Namespace, callback: GradientMailCallback) -> SFTTrainer:
    """An ordinary trainer, set up as if this machine did all the work."""
    data = load_dataset(options.dataset, split="train") if options.dataset else python_source()
    data = data.train_test_split(min(len(data) // 10 + 1, 500), seed=0)  # alike on all nodes
    adapter = LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear", lora_alpha=32)
    has_gpu = torch.cuda.is_available()
    arguments = SFTConfig(
        options.out,
        num_train_epochs=options.epochs,
        max_steps=options.steps or -1,
        per_device_train_batch_size=options.batch_size,
        gradient_accumulation_steps=options.accumulation,
        learning_rate=options.learning_rate or (2e-3 if options.lora else 1e-4),
        bf16=has_gpu and torch.cuda.is_bf16_supported(),
        use_cpu=not (has_gpu or torch.backends.mps.is_available()),
        logging_steps=10,
        save_strategy="no",  # the mailbox holds the model, and the schedule follows the run
        report_to="none",
    )
    return SFTTrainer(
        AutoModelForCausalLM.from_pretrained(options.model).float(),
        arguments,
        train_dataset=data["train"],
        eval_dataset=data["test"],
        processing_class=AutoTokenizer.from_pretrained(options.model),
        peft_config=adapter if options.lora else None,
        callbacks=[callback],
    )


def parse_options() -> argparse.Namespace:
    """Read the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    new = f"runs/finetune-{time.strftime('%Y%m%d-%H%M%S')}"
    add = parser.add_argument
    add("mailbox", nargs="?", default=new, help="folder or bucket (default: a new folder)")
    add("--model", default="distilbert/distilgpt2", help="a name on the hub, or a folder")
    add("--dataset", help="a name on the hub, or a folder of files (default: Python's source)")
    add("--lora", action="store_true", help="train a LoRA adapter")
    add("--epochs", type=float, default=1, help="of all nodes together (default: 1)")
    add("--steps", type=int, help="of all nodes together, in place of --epochs")
    add("--batch-size", type=int, default=4, help="examples at once on a GPU (default: 4)")
    add("--accumulation", type=int, default=1, help="batches in a step (default: 1)")
    add("--learning-rate", type=float, help="default 1e-4, with --lora 2e-3")
    add("--out", default=f"out/finetune-{os.getpid()}", help="gets the model (default: in out/)")
    options = parser.parse_args()
    if options.steps is not None and options.steps < 1:
        parser.error("--steps must be 1 or more")
    return options


def main() -> int:
    """Train, compare the held-out losses, and save the run's model."""
    options = parse_options()
    signals = signal.SIGTERM, signal.SIGHUP
    callback = GradientMailCallback(options.mailbox, total_samples="trainer", stop_on=signals)
    trainer = new_trainer(options, callback)
    before = trainer.evaluate()["eval_loss"]
    trainer.train()
    if callback.stop_signal:
        return 143
    after = trainer.evaluate()["eval_loss"]  # the model holds the newest commit
    trainer.save_model()
    if trainer.is_world_process_zero():
        print(f"held-out loss: before {before:.3f}, after {after:.3f}; saved in {options.out}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
