"""Fine-tuning: how much sooner nodes that share an epoch's steps are than one machine.

    uv run --group trainers --with bitsandbytes benchmarks/pretrained.py    over an hour of a core
    uv run --group trainers benchmarks/pretrained.py --jobs lora --rates usual --seeds 0
    uv run --group trainers benchmarks/pretrained.py --jobs lora --merge spectral --rate-factor 1

Each job runs at the learning rate that configurations usually have, and at one machine's best.
One machine makes a quarter, half or all of the job's steps, each time with a whole schedule. Data
parallelism makes a node's steps with the batches of all N nodes, at the same rate and at √N times
it. The nodes run the library itself, with no options, in virtual time on a quick link. A speedup is
the steps that one machine needs for the same held-out loss, over a node's steps.

The losses without the library are kept in pretrained_baselines.json, and missing ones are added.
Delete that file after changing a task. The models are downloaded from Hugging Face.
"""

import argparse
import hashlib
import json
import math
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from pretrained_tasks import JOBS, Task, lines
from pretrained_trainer import Trainer, epoch

import gradientmail as gm
from gradientmail.loops.rates import scale_rates
from gradientmail.syncer.settings import Settings
from gradientmail.testing.simulated import Connection, SimulatedStore
from gradientmail.testing.virtual_time import run_virtual
from gradientmail.testing.world import SimulatedNode, Training, train_together

STEP_SECONDS = 8.0
BASELINES = ("quarter", "half", "all", "parallel", "parallel-sqrt")
MERGES = {"auto": {}, "rda": {"merge": gm.Rda()}, "spectral": {"merge": gm.Spectral()}}
KEPT = Path(__file__).with_name("pretrained_baselines.json")


def baseline(task: Task, row: str) -> Task:
    """What one of the ``BASELINES`` trains in place of ``task``."""
    if row in ("quarter", "half", "all"):
        return replace(task, steps=task.steps // {"quarter": 4, "half": 2, "all": 1}[row])
    factor = math.sqrt(task.nodes) if row == "parallel-sqrt" else 1
    steps = task.steps // task.nodes
    return replace(task, steps=steps, batch=task.batch * task.nodes, rate=factor * task.rate)


async def together(task: Task, seed: int, options: dict[str, Any]) -> Trainer:
    """Train on all nodes, and return the trainer that has the last commit."""
    algorithm = gm.DiLoCo.auto(total_samples=task.steps * task.batch, **options)
    rows = epoch(task, seed)
    share = replace(task, steps=task.steps // task.nodes)
    trainers = [Trainer(share, rows) for _ in range(task.nodes)]
    store = SimulatedStore(seed=seed)

    def new_node(index: int, trainer: Trainer) -> SimulatedNode:
        training = Training(
            trainer.model,
            lambda _, step: trainer.step(step),
            step_seconds=STEP_SECONDS * (1 + 0.002 * index),
            samples=task.batch,
            average_buffers=any("running_mean" in name for name in trainer.model.state_dict()),
        )
        link = store.view(Connection(latency_seconds=0.03))
        node = SimulatedNode(link, Settings(f"node-{index}"), algorithm, training, seed=index)
        scale_rates(trainer.optimizer, lambda: node.learner.outlook().rate_factor, ExitStack())
        return node

    nodes = [new_node(index, trainer) for index, trainer in enumerate(trainers)]
    await train_together(nodes, share.steps)
    return trainers[max(range(task.nodes), key=lambda index: nodes[index].learner.rounds_seen)]


def new_task(job: str, seed: int, rate: float | None) -> Task:
    """The job before its training, at ``rate`` if that is given."""
    torch.manual_seed(seed)
    task = JOBS[job]()
    return replace(task, rate=rate or task.rate)


def loss(job: str, row: str, seed: int, rate: float | None = None, **options: Any) -> float:
    """The held-out loss of a baseline, or of nodes with a merge and more options of their run."""
    task = new_task(job, seed, rate)
    if row in MERGES:
        return run_virtual(lambda: together(task, seed, MERGES[row] | options)).held_out_loss()
    changed = baseline(task, row)
    trainer = Trainer(changed, epoch(task, seed))
    for step in range(changed.steps):
        trainer.step(step)
    return trainer.held_out_loss()


def kept_loss(job: str, task: Task, row: str, seed: int) -> float:
    """A baseline's ``loss``, from the file if it is there. Each Python has another text."""
    text = hashlib.sha256("".join(lines()[0]).encode()).hexdigest()[:8]
    changed = baseline(task, row)
    shape = f"{changed.steps} of {task.steps} steps, batch {changed.batch}, rate {changed.rate:.3g}"
    key = f"text {text}, {task.name}, {shape}, seed {seed}"
    if key not in _read_kept():
        found = round(loss(job, row, seed, task.rate), 4)
        KEPT.write_text(json.dumps(_read_kept() | {key: found}, indent=0, sort_keys=True) + "\n")
    return _read_kept()[key]


def _read_kept() -> dict[str, float]:
    return json.loads(KEPT.read_text("utf-8")) if KEPT.exists() else {}


def speedup(losses: dict[str, float], row: str, nodes: int = 4) -> float:
    """Interpolates one machine's losses in the logarithm of its steps, or extrapolates them."""
    gain = losses["half"] - losses[row]
    doubling = losses["half"] - losses["all"] if gain > 0 else losses["quarter"] - losses["half"]
    return nodes / 2 * 2 ** (gain / doubling) if doubling > 0 else math.nan


def measure(job: str, rate: str, args: argparse.Namespace) -> dict[str, Any]:
    """The losses and speedups of a job, as means over the seeds."""
    task = new_task(job, seed=0, rate=None)
    task = replace(task, rate={"usual": task.rate, "best": task.best_rate}.get(rate) or float(rate))
    losses = {
        row: fmean(kept_loss(job, task, row, seed) for seed in args.seeds) for row in BASELINES
    }
    factor = {"rate_factor": args.rate_factor}
    losses["nodes"] = fmean(loss(job, args.merge, seed, task.rate, **factor) for seed in args.seeds)
    rows = ("parallel", "parallel-sqrt", "nodes")
    speedups = {row: speedup(losses, row, task.nodes) for row in rows}
    return {"job": job, "rate": task.rate, "losses": losses, "speedups": speedups}


def main() -> None:
    """Print each job as it is done."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--jobs", choices=JOBS, nargs="+", default=list(JOBS))
    parser.add_argument("--rates", nargs="+", default=["usual", "best"], help="or numbers")
    parser.add_argument("--merge", choices=MERGES, default="auto")
    parser.add_argument("--rate-factor", type=float, help="a fixed one for the nodes; 1 for none")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1])
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    for job in args.jobs:
        for rate in args.rates:
            result = measure(job, rate, args)
            losses = "  ".join(f"{row} {value:.3f}" for row, value in result["losses"].items())
            speedups = "  ".join(f"{row} {value:.2f}" for row, value in result["speedups"].items())
            line = f"{job} at {result['rate']:g}\n  loss: {losses}\n  speedup: {speedups}"
            print(json.dumps(result) if args.json else line, flush=True)


if __name__ == "__main__":
    main()
