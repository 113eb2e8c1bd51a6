"""Runs the README's recipe on two nodes and on one machine, as real processes with one core each.

    uv run --group trainers benchmarks/recipe.py

The nodes share a local folder. The single-machine command runs twice concurrently, so that both
cores are busy in both cases. It needs Linux, and an otherwise idle machine.
"""

import argparse
import os
import re
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

ROOT = Path(__file__).parents[2]
TRAIN = ["trl", "sft", "--config", "examples/sft.yaml"]
QUESTION = "File this under 23 May 2021."


def output_of(command: list[str | Path]) -> str:
    """Run a command with one thread, and return what it has printed."""
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    done = subprocess.run(
        command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise SystemExit(done.stdout + done.stderr)
    return done.stdout


def last_logged(name: str, output: str) -> float:
    """The trainer's last value of a metric."""
    return float(re.findall(rf"'{name}': '?([-+.e\d]+)", output)[-1])


def train(core: int, prefix: list[str], folder: Path) -> str:
    """Train on one core, and describe the result."""
    began = time.monotonic()
    output = output_of(["taskset", "-c", str(core), *prefix, *TRAIN, "--output_dir", folder])
    seconds = time.monotonic() - began
    training = last_logged("train_runtime", output)
    loss = last_logged("eval_loss", output)
    return f"training {training:.0f} s, whole command {seconds:.0f} s, validation loss {loss:.4f}"


def on_two_cores(name: str, prefix: list[str], folder: Path) -> None:
    """Train in two processes at once, and print a line for each."""
    cores = sorted(os.sched_getaffinity(0))[:2]
    with ThreadPoolExecutor(2) as pool:
        jobs = [pool.submit(train, core, prefix, folder / f"{name}-{core}") for core in cores]
    for job in jobs:
        print(f"{name}: {job.result()}", flush=True)


def main() -> None:
    """Train in turn, then export the nodes' last model and print its answer."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=1)
    args = parser.parse_args()
    for _ in range(args.repeats):
        with tempfile.TemporaryDirectory() as name:
            folder = Path(name)
            mailbox = str(folder / "mailbox")
            on_two_cores("alone", [], folder)
            on_two_cores("node", ["gradientmail", "run", mailbox, "--"], folder)
            like = next(folder.glob("node-*"))
            output_of(["gradientmail", "export", mailbox, folder / "adapter", "--like", like])
            print(output_of(["python", "examples/ask.py", folder / "adapter", QUESTION]), end="")
