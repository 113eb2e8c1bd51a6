"""Compares the validation loss with default options against one machine and data parallelism.

    uv run benchmarks/ordinary.py    the whole table, about 15 minutes of one core
    uv run benchmarks/ordinary.py --steps 300 --nodes 2

The nodes run the real library in virtual time, with the defaults of a session on a folder and steps
of about 20 ms. "One machine" makes as many steps as one node. "Data parallel" makes that many
steps, each with the samples of all nodes. The percentage is how much of the gap in loss from the
first to the second the nodes close.
"""

import os

os.environ["OPENBLAS_NUM_THREADS"] = "1"

import argparse
import asyncio
import functools
import json
import math
import sys
from collections.abc import Callable, Sequence

from tests.simulator.store import Connection, SimulatedStore
from tests.simulator.virtual_time import run_virtual
from tests.simulator.world import SimulatedNode, Training

import gradientmail as gm
from gradientmail.core.syncer.settings import QUICK_POLL
from gradientmail.events import RoundCommitted
from gradientmail.node.settings import ExtendedSettings
from pretraining import FRAGMENTS
from pretraining.numpy_model import Trainer, held_out_loss

BATCH = 32
STEP_SECONDS = 0.02
FOLDER = Connection(latency_seconds=0.001, jitter_seconds=0.001)
SICK = 100
"""The factor by which a sick node's learning rate is mistyped."""


def ramp(step: int, steps: int) -> float:
    """A warmup of 50 steps, or of a twentieth of a short run."""
    return min((step + 1) / min(50, steps / 20), 1.0)


def left(step: int, steps: int) -> float:
    """1 until the last 1,000 steps, or the last quarter of a short run; then falling to 0."""
    return min((steps - step) / min(1000, steps / 4), 1.0)


SCHEDULES: dict[str, Callable[[int, int], float]] = {
    "constant": lambda _step, _steps: 0.001,
    "cosine": lambda step, steps: (
        0.005 * ramp(step, steps) * (1 + math.cos(math.pi * step / steps))
    ),
    "drop": lambda step, steps: 0.005 * ramp(step, steps) * (1 if left(step, steps) == 1 else 0.1),
    "decay": lambda step, steps: 0.005 * ramp(step, steps) * left(step, steps),
}


@functools.cache
def without_library(schedule: str, steps: int, batch: int) -> float:
    """The loss after an ordinary training loop."""
    trainer = Trainer(0, batch)
    for step in range(steps):
        trainer.step(SCHEDULES[schedule](step, steps))
    return held_out_loss(trainer.model)


def together(schedule: str, steps: int, factors: Sequence[float], options: gm.DiLoCo) -> float:
    """The loss of the run's last commit. Each node multiplies the rate by one of ``factors``."""

    async def life(store: SimulatedStore, index: int, factor: float) -> SimulatedNode:
        trainer = Trainer(index, BATCH)
        training = Training(
            trainer.model,
            lambda _, step: trainer.step(factor * SCHEDULES[schedule](step, steps)),
            step_seconds=STEP_SECONDS * (1 + 0.005 * index),
            samples=BATCH,
        )
        settings = ExtendedSettings(f"node-{index}", quick_poll=QUICK_POLL)
        node = SimulatedNode(store.view(FOLDER), settings, options, training, seed=index)
        await node.join()
        await node.train(steps)
        await node.close()
        return node

    async def run() -> list[SimulatedNode]:
        store = SimulatedStore(seed=0)
        return await asyncio.gather(*(life(store, *numbered) for numbered in enumerate(factors)))

    nodes = run_virtual(run, limit_seconds=10_000)
    commits = [
        event for node in nodes for event in node.events if isinstance(event, RoundCommitted)
    ]
    scales = [part.scale for commit in commits for part in commit.contributions]
    if set(factors) == {1} and min(scales) < 1:
        shares = (
            f"{sum(scale < 1 for scale in scales) / len(scales):.2%}, {min(scales):.2f} at least"
        )
        print(f"the guard has scaled healthy deltas: {shares}", file=sys.stderr)
    return held_out_loss(max(nodes, key=lambda node: node.learner.rounds_seen).training.model)


def cell(schedule: str, steps: int, nodes: int, options: gm.DiLoCo) -> dict[str, float]:
    """The three losses of a case."""
    return {
        "one machine": without_library(schedule, steps, BATCH),
        "nodes": together(schedule, steps, [1] * nodes, options),
        "data parallel": without_library(schedule, steps, nodes * BATCH),
    }


def shown(losses: dict[str, float]) -> str:
    """The nodes' loss, that of data parallelism, and the part of the way."""
    alone, nodes, parallel = losses.values()
    return f"{nodes:.3f} ({parallel:.3f}) {(alone - nodes) / (alone - parallel):.0%}"


def main() -> None:
    """Print the table, and what a sick node costs."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--steps", type=int, nargs="+", default=[300, 1000, 8000])
    parser.add_argument("--nodes", type=int, nargs="+", default=[2, 4, 8])
    parser.add_argument("--schedules", choices=SCHEDULES, nargs="+", default=list(SCHEDULES))
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--rda", action="store_true", help="with merge=Rda()")
    args = parser.parse_args()
    merge = {"merge": gm.Rda()} if args.rda else {}
    options = gm.DiLoCo.auto(fragments=FRAGMENTS, **merge)
    say = functools.partial(print, flush=True) if not args.json else lambda _: None
    heads = [f"{nodes} nodes (data parallel)" for nodes in args.nodes]
    say(f"| steps | rate | one machine | {' | '.join(heads)} |\n{'|---' * (3 + len(heads))}|")
    rows = []
    for steps in args.steps:
        for schedule in args.schedules:
            cells = {nodes: cell(schedule, steps, nodes, options) for nodes in args.nodes}
            rows.append({"steps": steps, "rate": schedule, "by nodes": cells})
            alone = without_library(schedule, steps, BATCH)
            losses = " | ".join(map(shown, cells.values()))
            say(f"| {steps:,} | {schedule} | {alone:.3f} | {losses} |")
    steps = min(max(args.steps), 2000)
    healthy, sick = (together("cosine", steps, [1, 1, 1, *more], options) for more in ((), (SICK,)))
    say(f"\n{steps:,} steps, cosine: three nodes {healthy:.3f}; with a sick fourth {sick:.3f}")
    if args.json:
        print(json.dumps({"table": rows, "three healthy": healthy, "with a sick one": sick}))
