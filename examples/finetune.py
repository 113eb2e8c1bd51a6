"""Fine-tune a model from the Hugging Face hub with TRL. Start the same command on every machine.

    python finetune.py MAILBOX                                       all parameters of distilgpt2
    python finetune.py MAILBOX --lora --model NAME --dataset FILE    an adapter, on your data
    torchrun --standalone --nproc-per-node gpu finetune.py MAILBOX   all GPUs, as one node

MAILBOX is a folder that all machines reach, or a bucket such as s3://bucket/run. The nodes share
the steps that one machine would make. They may come and go: after SIGTERM a node hands in its last
steps and exits with 143, and the same command joins again. It needs the packages trl and peft.

FILE is JSONL, JSON, CSV, TSV or Parquet: chats in OpenAI's or ShareGPT's format, Alpaca's columns,
"prompt" and "completion", "text", or the --columns that you name. A .txt file has a text a line.
"""

import argparse
import os
import shlex
import signal
import sys
import sysconfig
import time
from pathlib import Path
from random import Random
from typing import Any

# A process trains on one GPU. This must precede the imports, which may start CUDA.
if "LOCAL_RANK" not in os.environ:
    os.environ["CUDA_VISIBLE_DEVICES"] = os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0]

import torch
import transformers
from datasets import Dataset, DatasetDict
from peft import LoraConfig
from transformers import AutoModelForCausalLM, AutoTokenizer, PreTrainedTokenizerBase
from trl import SFTConfig, SFTTrainer

from gradientmail.integrations.transformers import GradientMailCallback
from gradientmail.training_files import load_training_data


def main() -> int:
    """Train, compare the held-out losses, and save the run's model."""
    options = parse_options()
    node = Node(options)
    trainer = new_trainer(options, node)
    if trainer.is_world_process_zero():
        template = Path(options.out, "template")
        save_template(trainer, template, options.lora)
        words = "gradientmail", "export", options.mailbox, "FOLDER", "--like", str(template)
        print(f"to get the model at any time: {shlex.join(words)}", flush=True)
    trainer.train()
    if node.stop_signal:
        return 143
    trainer.save_model()  # the newest commit, which the trainer has evaluated last
    losses = [log["eval_loss"] for log in trainer.state.log_history if "eval_loss" in log]
    before, *_, after = losses
    if trainer.is_world_process_zero():
        if node.came_too_late:
            print("nothing was trained: this run had ended. For a new one, name another MAILBOX")
            print(f"held-out loss of the run's model: {after:.3f}; saved in {options.out}")
        else:
            print(f"held-out loss: before {before:.3f}, after {after:.3f}; saved in {options.out}")
    return 0


class Node(GradientMailCallback):
    """The callback. It also notes whether the run had ended before this node came."""

    def __init__(self, options: argparse.Namespace) -> None:
        super().__init__(
            options.mailbox,
            total_samples="trainer",
            learner_id=options.name,
            restart=options.restart,
            changes=options.change,
            stop_on=(signal.SIGTERM, signal.SIGHUP),
        )

    def on_train_begin(self, *args: Any, **kwargs: Any) -> None:
        """Join the run, and note whether it is finished."""
        super().on_train_begin(*args, **kwargs)
        self.came_too_late = self.session.progress == 1


def new_trainer(options: argparse.Namespace, callback: GradientMailCallback) -> SFTTrainer:
    """An ordinary trainer, set up as if this machine did all the work."""
    tokenizer = AutoTokenizer.from_pretrained(options.model)
    data = read_data(options, tokenizer)
    device, precision = device_and_precision(options.lora)
    print(f"training on {device} in {precision}", flush=True)
    adapter = LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear", lora_alpha=32)
    arguments = SFTConfig(
        options.out,
        num_train_epochs=options.epochs,
        max_steps=options.steps or -1,
        per_device_train_batch_size=options.batch_size,
        per_device_eval_batch_size=options.batch_size,
        max_length=options.max_length,
        completion_only_loss=True,  # a text without a prompt is all completion
        gradient_accumulation_steps=options.accumulation,
        learning_rate=options.learning_rate or (2e-4 if options.lora else 5e-5),
        bf16=device == "cuda" and precision == torch.bfloat16,
        fp16=precision == torch.float16,  # with a scaler
        use_cpu=device == "cpu",
        eval_strategy="steps",
        eval_steps=options.eval_every or 0.1,  # after each tenth of the run
        eval_on_start=True,  # after a call of evaluate(), train() may not use DDP
        logging_steps=10,
        save_strategy="no",  # the mailbox holds the model, and the schedule follows the run
        report_to="none",
    )
    if transformers.__version__.startswith("4."):  # its default fails with an adapter under DDP
        arguments.gradient_checkpointing_kwargs = {"use_reentrant": False}
    dtype = precision if options.lora else torch.float32  # a frozen base needs no more
    return SFTTrainer(
        AutoModelForCausalLM.from_pretrained(options.model, torch_dtype=dtype),
        arguments,
        train_dataset=data["train"],
        eval_dataset=data["test"],
        processing_class=tokenizer,
        peft_config=adapter if options.lora else None,
        callbacks=[callback],
    )


def read_data(options: argparse.Namespace, tokenizer: PreTrainedTokenizerBase) -> DatasetDict:
    """Tokenize the examples, say what they are, and hold out the same ones on every node."""
    try:
        data = load_training_data(
            options.dataset or python_source(),
            tokenizer,
            columns=options.columns,
            max_length=options.max_length,
            encoding=options.encoding,
        )
    except (OSError, ValueError) as error:
        sys.exit(f"cannot read the examples: {error}")
    print(data.summary)
    count = len(data.dataset)
    if count < 2:
        sys.exit("it takes two examples at least: one to train on, and one to hold out")
    held_out = min(count // 10 + 1, 500)
    print(f"{count - held_out:,} are trained on, and {held_out:,} held out")
    return data.dataset.train_test_split(held_out, seed=0)


def python_source() -> Dataset:
    """Short passages of Python's own source, for a first try."""
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    text = " ".join(word for file in files for word in file.read_text("utf-8").split())
    starts = Random(0).sample(range(0, len(text), 200), 480)
    return Dataset.from_dict({"text": [text[start : start + 200] for start in starts]})


def device_and_precision(lora: bool) -> tuple[str, torch.dtype]:
    """Where to compute, and in what. Trained parameters are float32 on every machine."""
    if torch.cuda.is_available():
        is_native = torch.cuda.is_bf16_supported(including_emulation=False)  # not on a T4
        return "cuda", torch.bfloat16 if is_native else torch.float16
    if torch.backends.mps.is_available():
        return "mps", torch.bfloat16 if lora else torch.float32
    return "cpu", torch.float32


def save_template(trainer: SFTTrainer, folder: Path, lora: bool) -> None:
    """Save what `gradientmail export --like` needs beside the run's parameters."""
    model = trainer.model
    parts = [model] if lora else [model.config, model.generation_config]
    for part in (*parts, trainer.processing_class):
        part.save_pretrained(folder)


def parse_options() -> argparse.Namespace:
    """Read the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    new_folder = f"runs/finetune-{time.strftime('%Y%m%d-%H%M%S')}"
    add = parser.add_argument
    add("mailbox", nargs="?", default=new_folder, help="folder or bucket (default: a new folder)")
    add("--node", "--name", dest="name", help="this node's name; reuse it after a restart")
    add("--restart", action="store_true", help="if the run is finished, save its model")
    add("--change", nargs="+", default=[], help="the settings that you have changed, such as lr")
    add("--model", default="distilbert/distilgpt2", help="a name on the hub, or a folder")
    add("--dataset", help="a file, a folder, or a name on the hub (default: Python's source)")
    add("--columns", nargs="+", help="one of texts or chats, or the prompt's and then the answer's")
    add("--encoding", help="of a file without a byte order mark, such as cp1252 (default: UTF-8)")
    add("--max-length", type=int, default=1024, help="tokens kept of an example (default: 1024)")
    add("--lora", action="store_true", help="train a LoRA adapter")
    add("--epochs", type=float, default=1, help="of all nodes together (default: 1)")
    add("--steps", type=int, help="of all nodes together, in place of --epochs")
    add("--batch-size", type=int, default=4, help="examples at once on a GPU (default: 4)")
    add("--accumulation", type=int, default=1, help="batches in a step (default: 1)")
    add("--learning-rate", type=float, help="for one machine: default 5e-5, with --lora 2e-4")
    add("--eval-every", type=int, help="steps of this node (default: ten times in the run)")
    add("--out", default=f"out/finetune-{os.getpid()}", help="gets the model (default: in out/)")
    options = parser.parse_args()
    if options.steps is not None and options.steps < 1:
        parser.error("--steps must be 1 or more")
    return options


if __name__ == "__main__":
    sys.exit(main())
