"""Fine-tune a model from the Hugging Face hub with TRL. Start the same command on every machine.

    python finetune.py MAILBOX                                       all parameters of distilgpt2
    python finetune.py MAILBOX --lora --model NAME --dataset FILE    an adapter, on your data
    torchrun --standalone --nproc-per-node gpu finetune.py MAILBOX   all GPUs, as one node

MAILBOX is a folder that all machines reach, or a bucket such as s3://bucket/run. The nodes share
the steps that one machine would make. They may come and go: after SIGTERM a node hands in its last
steps and exits with 143, and the same command joins again. It needs the packages trl and peft.

FILE is JSONL, JSON, CSV, TSV or Parquet. Its columns are "messages" for chats, "prompt" and
"completion", "text", or those that you name with --columns. In a .txt file each line is an example.
"""

import argparse
import csv
import json
import os
import shlex
import signal
import sys
import sysconfig
import time
from functools import partial
from pathlib import Path
from random import Random

# A process trains on one GPU. This must precede the imports, which may start CUDA.
if "LOCAL_RANK" not in os.environ:
    os.environ["CUDA_VISIBLE_DEVICES"] = os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0]

import torch
from datasets import Dataset, Features, Value, load_dataset
from datasets.exceptions import DatasetGenerationError
from peft import LoraConfig
from transformers import AutoModelForCausalLM, AutoTokenizer
from trl import SFTConfig, SFTTrainer

from gradientmail.integrations.transformers import GradientMailCallback


def main() -> int:
    """Train, compare the held-out losses, and save the run's model."""
    options = parse_options()
    signals = signal.SIGTERM, signal.SIGHUP
    node = Node(options.mailbox, total_samples="trainer", stop_on=signals)
    trainer = new_trainer(options, node)
    if trainer.is_world_process_zero():
        save_template(trainer, template := Path(options.out, "template"), options.lora)
        words = "gradientmail", "export", options.mailbox, "FOLDER", "--like", str(template)
        print(f"to get the model at any time: {shlex.join(words)}", flush=True)
    trainer.train()
    if node.stop_signal:
        return 143
    trainer.save_model()  # the newest commit, which the trainer has evaluated last
    before, *_, after = [
        log["eval_loss"] for log in trainer.state.log_history if "eval_loss" in log
    ]
    if trainer.is_world_process_zero():
        if node.came_too_late:
            print("nothing was trained: this run had ended. For a new one, name another MAILBOX")
            print(f"held-out loss of the run's model: {after:.3f}; saved in {options.out}")
        else:
            print(f"held-out loss: before {before:.3f}, after {after:.3f}; saved in {options.out}")
    return 0


class Node(GradientMailCallback):
    """The callback, which also notes whether the run had ended before this node came."""

    def on_train_begin(self, *args: object, **kwargs: object) -> None:
        """Join the run."""
        super().on_train_begin(*args, **kwargs)
        self.came_too_late = self.session.progress == 1


def new_trainer(options: argparse.Namespace, callback: GradientMailCallback) -> SFTTrainer:
    """An ordinary trainer, set up as if this machine did all the work."""
    tokenizer = AutoTokenizer.from_pretrained(options.model)
    if options.dataset:
        try:
            data = read_examples(options.dataset, options.columns, bool(tokenizer.chat_template))
        except (DatasetGenerationError, OSError, TypeError, ValueError) as error:
            sys.exit(f"cannot train on {options.dataset}: {error.__cause__ or error}")
    else:
        data = python_source()
    device, precision = device_and_precision(options.lora)
    print(f"{len(data):,} examples, such as {data[0]!r:.300}")
    print(f"training on {device} in {precision}", flush=True)
    data = data.train_test_split(min(len(data) // 10 + 1, 500), seed=0)  # alike on all nodes
    adapter = LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear", lora_alpha=32)
    arguments = SFTConfig(
        options.out,
        num_train_epochs=options.epochs,
        max_steps=options.steps or -1,
        per_device_train_batch_size=options.batch_size,
        per_device_eval_batch_size=options.batch_size,
        max_length=options.max_length,
        gradient_accumulation_steps=options.accumulation,
        learning_rate=options.learning_rate or (2e-3 if options.lora else 1e-4),
        bf16=device == "cuda" and precision == torch.bfloat16,
        fp16=precision == torch.float16,  # with a scaler
        use_cpu=device == "cpu",
        eval_strategy="steps",
        eval_steps=options.eval_every or 0.1,
        eval_on_start=True,  # after a call of evaluate(), train() may not use DDP
        logging_steps=10,
        save_strategy="no",  # the mailbox holds the model, and the schedule follows the run
        report_to="none",
    )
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
    new = f"runs/finetune-{time.strftime('%Y%m%d-%H%M%S')}"
    add = parser.add_argument
    add("mailbox", nargs="?", default=new, help="folder or bucket (default: a new folder)")
    add("--model", default="distilbert/distilgpt2", help="a name on the hub, or a folder")
    add("--dataset", help="a file, a folder, or a name on the hub (default: Python's source)")
    add("--columns", nargs="+", help="one of texts or chats, or the prompt's and then the answer's")
    add("--max-length", type=int, default=1024, help="tokens kept of an example (default: 1024)")
    add("--lora", action="store_true", help="train a LoRA adapter")
    add("--epochs", type=float, default=1, help="of all nodes together (default: 1)")
    add("--steps", type=int, help="of all nodes together, in place of --epochs")
    add("--batch-size", type=int, default=4, help="examples at once on a GPU (default: 4)")
    add("--accumulation", type=int, default=1, help="batches in a step (default: 1)")
    add("--learning-rate", type=float, help="default 1e-4, with --lora 2e-3")
    add("--eval-every", type=int, help="steps of this node (default: a tenth of the run's)")
    add("--out", default=f"out/finetune-{os.getpid()}", help="gets the model (default: in out/)")
    options = parser.parse_args()
    if options.steps is not None and options.steps < 1:
        parser.error("--steps must be 1 or more")
    return options


# The rest only reads the data. Skip it if you have a Dataset that TRL trains on.

KNOWN_COLUMNS = ["messages"], ["conversations"], ["prompt", "completion"], ["text"]
ENCODING = "utf-8-sig"  # UTF-8, with or without a byte order mark


def python_source() -> Dataset:
    """Short passages of Python's own source, for a first try."""
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    text = " ".join(word for file in files for word in file.read_text("utf-8").split())
    starts = Random(0).sample(range(0, len(text), 200), 480)
    return Dataset.from_dict({"text": [text[start : start + 200] for start in starts]})


def read_examples(source: str, columns: list[str] | None, has_template: bool) -> Dataset:
    """A file, a folder or a data set of the hub, in a form that TRL trains on."""
    is_file = Path(source).is_file()
    data = read_file(source) if is_file else load_dataset(source, split="train")
    if "input_ids" in data.column_names and not columns:
        return data
    # A data set that was made for TRL may have the template in its prompts already.
    as_chat = has_template and (is_file or bool(columns))
    choices = [columns] if columns else KNOWN_COLUMNS
    columns = next((names for names in choices if set(names) <= set(data.column_names)), None)
    if columns is None:
        raise ValueError(f"it has the columns {data.column_names}: choose some with --columns")
    data = data.filter(lambda cell: bool(as_text(cell).strip()), input_columns=columns[-1])
    if len(data) < 2:
        raise ValueError(f"it needs at least two rows with something in {columns[-1]!r}")
    if not is_chat(data[0][columns[-1]]):
        convert = partial(as_example, as_chat=as_chat)
        features = Dataset.from_list([convert(*columns)]).features  # or numbers stay numbers
        old = data.column_names
        return data.map(convert, input_columns=columns, remove_columns=old, features=features)
    if not has_template:
        raise ValueError("it holds chats, so --model needs a chat template: take an Instruct model")
    extras = [name for name in ("tools", "chat_template_kwargs") if name in data.column_names]
    data = data.select_columns(columns + extras)
    if columns in KNOWN_COLUMNS:
        return data
    names = ["messages"] if len(columns) == 1 else ["prompt", "completion"]
    return data.rename_columns(dict(zip(columns, names, strict=True)))


def read_file(path: str) -> Dataset:
    """The rows of a file, whose suffix tells its format."""
    if not Path(path).stat().st_size:
        raise ValueError("it is empty")
    match Path(path).suffix.lower():
        case ".jsonl" | ".ndjson" | ".json":
            return Dataset.from_json(path, encoding=ENCODING)
        case ".parquet":
            return Dataset.from_parquet(path)
        case ".txt":
            return Dataset.from_text(path, encoding=ENCODING)
        case ".csv" | ".tsv":
            return read_table(path)
    raise ValueError("its name must end in .jsonl, .json, .csv, .tsv, .parquet or .txt")


def read_table(path: str) -> Dataset:
    """A CSV file, with any usual separator. Its cells stay text, also 007 and NA."""
    with Path(path).open(encoding=ENCODING) as lines:
        header = next(filter(str.strip, lines), "")
    separator = max(",;\t|", key=header.count)
    cells = next(csv.reader([header], delimiter=separator))
    names = [cell.strip() or f"column{number}" for number, cell in enumerate(cells, 1)]
    texts = Features(dict.fromkeys(names, Value("string")))
    # With the header as a row, a longer row is an error. Otherwise it may shift all columns.
    table = Dataset.from_csv(path, features=texts, names=names, sep=separator, na_filter=False)
    return table.select(range(1, len(table)))


def as_example(*cells: object, as_chat: bool) -> dict:
    """One cell is a text. Of several, the last is the completion, and the others are its prompt."""
    *parts, last = map(as_text, cells)
    if not parts:
        return {"text": last}
    prompt = "\n\n".join(part for part in parts if part)
    if not as_chat:
        return {"prompt": prompt, "completion": last}
    return {
        "prompt": [{"role": "user", "content": prompt}],
        "completion": [{"role": "assistant", "content": last}],
    }


def as_text(cell: object) -> str:
    """Numbers and objects are written as in JSON."""
    if cell in (None, []):
        return ""
    return cell if isinstance(cell, str) else json.dumps(cell, ensure_ascii=False)


def is_chat(cell: object) -> bool:
    """Whether a cell is a list of messages."""
    first = cell[0] if isinstance(cell, list) else None
    return isinstance(first, dict) and ("role" in first or "from" in first)


if __name__ == "__main__":
    sys.exit(main())
