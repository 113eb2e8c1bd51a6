"""Trains with TRL's GRPOTrainer at its usual learning rates, alone and on nodes, as real processes.

    uv run --group trainers benchmarks/grpo.py
    uv run --group trainers benchmarks/grpo.py --jobs lora --nodes 4

distilgpt2 continues lines of Python's manual, and is rewarded for tokens that contain an "e". At
these rates a short job gains little, and a sampled reward would hide that in its noise. So the
table has the exact probability that the first token is rewarded, on prompts that no node has seen.
The nodes share a local folder, and have no options.
The job "block" trains the last block of the model, and "lora" adapters in all blocks.
"""

import argparse
import multiprocessing
import tempfile
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from pydoc_data.topics import topics
from threading import Barrier

import torch
from datasets import Dataset
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, TrainerCallback
from trl import GRPOConfig, GRPOTrainer

from gradientmail.integrations.transformers import GradientMailCallback

BASE = "distilbert/distilgpt2"
RATES = {"block": 1e-6, "lora": 1e-5}
"""TRL's default, and what its documentation advises for adapters."""
STEPS = 96
PROMPT_TOKENS = 4
HELD_OUT = 200


class Meeting(TrainerCallback):
    """Lets all processes begin to train at the same time."""

    def __init__(self, barrier: Barrier) -> None:
        self._barrier = barrier

    def on_train_begin(self, *_: object, **__: object) -> None:
        """Wait for the others."""
        self._barrier.wait()


def train(job: str, folder: Path, barrier: Barrier, *, is_node: bool) -> tuple[float, float]:
    """Return the expected reward before and after the training."""
    torch.manual_seed(0)
    torch.set_num_threads(1)
    tokenizer = AutoTokenizer.from_pretrained(BASE, pad_token="<|endoftext|>")
    model = AutoModelForCausalLM.from_pretrained(BASE)
    if job == "lora":
        model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", fan_in_fan_out=True))
    else:
        model.requires_grad_(False).transformer.h[-1].requires_grad_(True)
    words = tokenizer.convert_ids_to_tokens(range(len(tokenizer)))
    is_rewarded = torch.tensor(["e" in word for word in words]).float()
    text = " ".join(" ".join(topics.values()).split()[:6000])
    tokens = torch.tensor(tokenizer(text, verbose=False).input_ids)
    prompts = tokens.unfold(0, PROMPT_TOKENS, PROMPT_TOKENS)

    def reward(completion_ids: list[list[int]], **_: object) -> list[float]:
        return [float(is_rewarded[ids].mean()) for ids in completion_ids]

    @torch.no_grad()
    def expected_reward() -> float:
        logits = model.eval()(prompts[:HELD_OUT], logits_to_keep=1).logits[:, -1]
        return float((logits.softmax(1) @ is_rewarded).mean())

    options = GRPOConfig(
        tempfile.mkdtemp(dir=folder),
        learning_rate=RATES[job],
        max_steps=STEPS,
        per_device_train_batch_size=8,
        max_completion_length=2,
        disable_dropout=True,
        gradient_checkpointing=False,
        bf16=False,
        use_cpu=True,
        save_strategy="no",
        logging_strategy="no",
        disable_tqdm=True,
        report_to="none",
    )
    data = Dataset.from_dict({"prompt": tokenizer.batch_decode(prompts[HELD_OUT:])})
    callbacks = [GradientMailCallback(folder / "mailbox")] if is_node else []
    callbacks.append(Meeting(barrier))
    before = expected_reward()
    GRPOTrainer(model, reward, options, data, None, tokenizer, callbacks=callbacks).train()
    return before, expected_reward()


def run(job: str, nodes: int) -> tuple[float, float]:
    """Train in this many processes. One process trains without the library."""
    spawn = multiprocessing.get_context("spawn")
    with (
        tempfile.TemporaryDirectory() as name,
        spawn.Manager() as manager,
        ProcessPoolExecutor(nodes, spawn) as pool,
    ):
        arguments = (job, Path(name), manager.Barrier(nodes))
        tasks = [pool.submit(train, *arguments, is_node=nodes > 1) for _ in range(nodes)]
        return [task.result() for task in tasks][-1]


def main() -> None:
    """Print a row for each job and number of nodes."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--jobs", nargs="+", choices=RATES, default=list(RATES))
    parser.add_argument("--nodes", type=int, nargs="+", default=[4])
    args = parser.parse_args()
    rows = []
    for job in args.jobs:
        before, alone = run(job, 1)
        for nodes in args.nodes:
            _, shared = run(job, nodes)
            share = (shared - before) / (alone - before)
            rewards = f"{before:.4f} | {alone:.4f} | {shared:.4f}"
            rows.append(f"| {job} | {RATES[job]:g} | {nodes} | {rewards} | {share:.2f} |")
    print("| job | learning rate | nodes | before | one machine | nodes | share of its gain |")
    print("|---" * 7 + "|", *rows, sep="\n")
