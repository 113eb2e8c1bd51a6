"""Compares the validation loss with that of data parallelism, at an equal number of batches.

    uv run benchmarks/quality.py --study long    about 10 minutes of one core for each seed
    uv run benchmarks/quality.py --nodes 4 --options '{"sync_every": 100}'

The small transformer of ``examples/byte_lm.py`` trains on the text of that example. The nodes run
the real library in virtual time, on a fast link. Losses are bits per byte.
"""

import argparse
import asyncio
import copy
import functools
import json
import math
import sys
from contextlib import ExitStack
from pathlib import Path
from statistics import fmean

import torch
from tests.simulator.store import Connection, SimulatedStore
from tests.simulator.virtual_time import run_virtual
from tests.simulator.world import SimulatedNode, Training

import gradientmail as gm
from gradientmail.node.settings import ExtendedSettings
from gradientmail.session.loop.rates import facts_of, scale_rates
from pretraining import FRAGMENTS
from pretraining.stack import Stack

sys.path.append(str(Path(__file__).parents[2] / "examples"))
import byte_lm

STUDIES = {"short": 3600, "long": 14_400}
"""The batches that all nodes read together."""
BATCH = 8
HELD_OUT = 1024
"""Windows of 64 bytes in a batch, and of the text that nobody trains on."""
RATE = 8e-3
PARALLEL_RATE = 16e-3
WARMUP = 0.05
"""The share of the steps in which the learning rate rises."""
STEP_SECONDS = 2.0

text_of = functools.cache(byte_lm.source_text)


class Lockstep:
    """Models that step together: one for each node, or one that gets the batches of all."""

    def __init__(self, nodes: int, batches: int, seed: int, *, parallel: bool) -> None:
        """Each node has its own parts of the text."""
        torch.manual_seed(seed)
        first = byte_lm.ByteModel(32, 1)  # 31,000 parameters
        self.models = [copy.deepcopy(first) for _ in range(1 if parallel else nodes)]
        self.steps = batches // nodes
        self._done = 0
        self.stack = Stack(self.models)
        self._rate = PARALLEL_RATE if parallel else RATE
        self._sources = [
            (
                torch.cat([text_of(part) for part in range(index, byte_lm.PARTS, nodes)]),
                torch.Generator().manual_seed(1000 * seed + index),
            )
            for index in range(nodes)
        ]

    def step(self, number: int) -> None:
        """Make this step on all models, unless another node has already asked for it."""
        if number == self._done:
            self._done += 1
            done = self._done / self.steps
            share = (0.55 + 0.45 * math.cos(math.pi * done)) * min(1.0, done / WARMUP)
            text = torch.stack([byte_lm.draw(text, BATCH, draw) for text, draw in self._sources])
            self.stack.step(text.view(len(self.models), -1, text.shape[-1]), self._rate * share)


async def together(lockstep: Lockstep, options: gm.DiLoCo) -> torch.nn.Module:
    """Train with a node for each model, and return the model that has the last commit."""
    store = SimulatedStore(seed=0)
    nodes = list[SimulatedNode]()
    optimizer = lockstep.stack.optimizer
    for index, model in enumerate(lockstep.models):
        arrays = {name: parameter.detach().numpy() for name, parameter in model.named_parameters()}
        training = Training(
            arrays,
            lambda _, step: lockstep.step(step),
            STEP_SECONDS,
            BATCH,
            optimizer=facts_of([optimizer]),
        )
        link = store.view(Connection(latency_seconds=0.01))
        settings = ExtendedSettings(f"node-{index}")
        nodes.append(SimulatedNode(link, settings, options, training, seed=index))
    await asyncio.gather(*(node.join() for node in nodes))
    state = nodes[0].learner.run_state  # the stacked models share one optimizer
    scale_rates(optimizer, lambda: state().rate_factor, ExitStack(), lambda: state().momentum_power)
    for _ in range(lockstep.steps):
        await asyncio.gather(*(node.train(1) for node in nodes))
    await asyncio.gather(*(node.close() for node in nodes))
    return lockstep.models[
        max(range(len(nodes)), key=lambda place: nodes[place].learner.rounds_seen)
    ]


def loss(nodes: int, batches: int, seed: int, options: gm.DiLoCo | None) -> float:
    """The held-out loss of one run; without ``options``, that of data parallelism."""
    lockstep = Lockstep(nodes, batches, seed, parallel=options is None)
    if options is None:
        (model,) = lockstep.models
        for step in range(lockstep.steps):
            lockstep.step(step)
    else:
        model = run_virtual(lambda: together(lockstep, options), limit_seconds=100_000)
    with torch.no_grad():
        return float(model(byte_lm.draw(text_of(None), HELD_OUT, torch.Generator().manual_seed(0))))


def main() -> None:
    """Print a row for each number of nodes, with the means over the seeds."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--study", choices=STUDIES, default="short")
    parser.add_argument("--nodes", type=int, nargs="+", default=[2, 4, 8, 16])
    parser.add_argument("--seeds", type=int, nargs="+", default=[0])
    parser.add_argument("--options", type=json.loads, default={}, help="for DiLoCo.auto, as JSON")
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    usual = {"total_samples": STUDIES[args.study] * BATCH, "fragments": FRAGMENTS}
    for nodes in args.nodes:
        ours, parallel = (
            fmean(loss(nodes, STUDIES[args.study], seed, options) for seed in args.seeds)
            for options in (gm.DiLoCo.auto(**usual | args.options), None)
        )
        row = json.dumps({"nodes": nodes, "loss": ours, "data parallel": parallel})
        text = f"{nodes} nodes {ours:.3f}, data parallel {parallel:.3f}: {ours / parallel - 1:+.1%}"
        print(row if args.json else text, flush=True)
