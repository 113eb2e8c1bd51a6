"""Fine-tuning on nodes that share a job's steps, beside the same job on one machine.

    uv run --group trainers --with bitsandbytes benchmarks/pretrained.py    several hours of a core
    uv run --group trainers benchmarks/pretrained.py --jobs lora --rates usual --seeds 0
    uv run --group trainers benchmarks/pretrained.py --jobs small-epochs --nodes 8 --set merge=Rda

The nodes run the library itself, with no options, in virtual time on a fast link. Each job runs at
the learning rate that configurations usually have, and at one machine's best. It reports the
validation loss and the weights' distance from the base model. Language models also report their
forgetting, which is their loss on English prose, and DPO its KL divergence from the reference.

A job of one epoch also reports its speedup: the steps that one machine needs for the same loss,
over a node's steps. For that, one machine makes a quarter, half or all of the job's steps, each
time with a whole schedule. Data parallelism makes a node's steps with the batches of all N nodes,
at the same rate and at √N times it.

The figures without the library are kept in pretrained_baselines.json, and missing ones are added.
Delete that file after changing a task. The base model of the ``small`` jobs is trained locally, and
differs between processors, so delete their lines on another machine. The other models are
downloaded from Hugging Face.
"""

import argparse
import functools
import hashlib
import json
import math
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from tests.simulator.virtual_time import run_virtual

import gradientmail as gm
from fine_tuning.fleet import Fleet, SharedJob
from fine_tuning.long_jobs import LONG_JOBS
from fine_tuning.tasks import SHORT_JOBS, Task, lines
from fine_tuning.trainer import Trainer, shuffled_rows
from gradientmail.commands.base import run_option

type Figures = dict[str, float]

JOBS = SHORT_JOBS | LONG_JOBS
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


def new_task(job: str, seed: int, rate: float | None) -> Task:
    """The job before its training, at ``rate`` if that is given."""
    task, random_state = _made(job, seed)
    torch.set_rng_state(random_state)
    return replace(task, rate=rate or task.rate)


@functools.lru_cache(maxsize=2)
def _made(job: str, seed: int) -> tuple[Task, torch.Tensor]:
    """The job, and the generator's state after making it. Trainers change only their copies."""
    torch.manual_seed(seed)
    return JOBS[job](), torch.get_rng_state()


def alone(task: Task, row: str, seed: int) -> Figures:
    """The figures of one of the ``BASELINES``."""
    changed = baseline(task, row)
    trainer = Trainer(changed, shuffled_rows(task, seed))
    for step in range(changed.steps):
        trainer.step(step)
    return trainer.figures()


def together(task: Task, seed: int, fleet: Fleet) -> Figures:
    """The figures of the nodes' last commit."""
    trainer, intervals = run_virtual(lambda: SharedJob(task, seed, fleet).train())
    return trainer.figures() | {"intervals": intervals}


def loss(job: str, row: str, seed: int, rate: float | None = None, **options: Any) -> float:
    """The validation loss of a baseline, or of nodes with a merge and more options of their run."""
    task = new_task(job, seed, rate)
    if row in MERGES:
        return together(task, seed, Fleet(MERGES[row] | options))["loss"]
    return alone(task, row, seed)["loss"]


def kept(job: str, task: Task, row: str, seed: int, figure: str = "loss") -> float:
    """A figure of a baseline, from the file if it is there. Each Python has another text."""
    text = hashlib.sha256("".join(lines()[0]).encode()).hexdigest()[:8]
    changed = baseline(task, row)
    shape = f"{changed.steps} of {task.steps} steps, batch {changed.batch}, rate {changed.rate:.3g}"
    key = f"text {text}, {task.name}, {shape}, seed {seed}"
    if figure not in _read_kept().get(key, {}):
        found = alone(replace(new_task(job, seed, task.rate), nodes=task.nodes), row, seed)
        rounded = {name: round(value, 4) for name, value in found.items()}
        entries = sorted((_read_kept() | {key: rounded}).items())
        rows = (f"{json.dumps(name)}: {json.dumps(figures)}" for name, figures in entries)
        KEPT.write_text("{\n" + ",\n".join(rows) + "\n}\n")
    return _read_kept()[key][figure]


def _read_kept() -> dict[str, Figures]:
    return json.loads(KEPT.read_text("utf-8")) if KEPT.exists() else {}


def speedup(losses: dict[str, float], row: str, nodes: int = 4) -> float:
    """Interpolates one machine's losses in the logarithm of its steps, or extrapolates them."""
    gain = losses["half"] - losses[row]
    doubling = losses["half"] - losses["all"] if gain > 0 else losses["quarter"] - losses["half"]
    return nodes / 2 * 2 ** (gain / doubling) if doubling > 0 else math.nan


def measure(job: str, rate: str, args: argparse.Namespace) -> dict[str, Any]:
    """The figures of the nodes and of one machine, and any speedups, as means over the seeds."""
    task = new_task(job, seed=0, rate=None)
    task = replace(task, rate={"usual": task.rate, "best": task.best_rate}.get(rate) or float(rate))
    task = replace(task, nodes=args.nodes or task.nodes)
    options = MERGES[args.merge] | {"rate_factor": args.rate_factor} | dict(args.set)
    fleet = Fleet(options, args.slowest, args.preempt, scales_rate=not args.ignore_factor)
    runs = [
        together(replace(new_task(job, seed, task.rate), nodes=task.nodes), seed, fleet)
        for seed in args.seeds
    ]
    nodes = {name: fmean(run[name] for run in runs) for name in runs[0]}

    def of_baseline(row: str, figure: str = "loss") -> float:
        return fmean(kept(job, task, row, seed, figure) for seed in args.seeds)

    one = {name: of_baseline("all", name) for name in ("loss", "distance", *task.probes)}
    result = {"job": job, "rate": task.rate, "nodes": nodes, "one machine": one}
    if task.epochs == 1:
        losses = {row: of_baseline(row) for row in BASELINES} | {"nodes": nodes["loss"]}
        rows = ("parallel", "parallel-sqrt", "nodes")
        speedups = {row: speedup(losses, row, task.nodes) for row in rows}
        result |= {"losses": losses, "speedups": speedups}
    return result


def describe(result: dict[str, Any]) -> str:
    """A result of ``measure``, with one line for each group of figures."""
    text = f"{result['job']} at {result['rate']:g}"
    for group, figures in result.items():
        if isinstance(figures, dict):
            values = "  ".join(f"{name} {value:.4g}" for name, value in figures.items())
            text += f"\n  {group}: {values}"
    return text


def main() -> None:
    """Print each job as it is done."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--jobs", choices=JOBS, nargs="+", default=list(JOBS))
    parser.add_argument("--rates", nargs="+", default=["usual", "best"], help="or numbers")
    parser.add_argument("--merge", choices=MERGES, default="auto")
    parser.add_argument("--rate-factor", type=float, help="a fixed one for the nodes; 1 for none")
    parser.add_argument("--set", type=run_option, nargs="+", default=[], metavar="NAME=VALUE")
    parser.add_argument("--nodes", type=int, help="default: the job's, which is mostly 4")
    parser.add_argument("--slowest", type=float, default=1.0, help="the last node's step time")
    parser.add_argument("--preempt", action="store_true", help="kill and replace the first node")
    parser.add_argument("--ignore-factor", action="store_true", help="as Keras' loop does")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1])
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    for job in args.jobs:
        for rate in args.rates:
            result = measure(job, rate, args)
            print(json.dumps(result) if args.json else describe(result), flush=True)
