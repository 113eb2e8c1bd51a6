"""Measures the speedup of multi-node pretraining, with AdamW and with Muon as inner optimizer.

    uv run benchmarks/optimizers.py    10 minutes of a core with --steps 200 --seeds 0

The model, the optimizers and the schedule are those of ``examples/pretrain.py --tiny``, with one
batch per step. The nodes run the real library with default options, in virtual time on a fast link.
The speedup is the steps that one machine needs for the same validation loss with the same
optimizer, divided by one node's steps. Losses are nats per byte of Python's standard library.
"""

import argparse
import json
import math
import sys
import sysconfig
from contextlib import ExitStack
from pathlib import Path
from statistics import fmean

import torch
from tests.simulator.store import Connection, SimulatedStore
from tests.simulator.virtual_time import run_virtual
from tests.simulator.world import SimulatedNode, Training, train_together
from torch.amp import GradScaler

import gradientmail as gm
from gradientmail.node.settings import ExtendedSettings
from gradientmail.session.loop.rates import facts_of, scale_rates
from pretraining import FRAGMENTS

sys.path.append(str(Path(__file__).parents[2] / "examples"))
import pretrain

BATCH = 16
HELD_OUT = 2048
STEP_SECONDS = 1.0
CONTEXT = pretrain.TINY["context"]
SOURCE = b"".join(map(Path.read_bytes, sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))))
WINDOWS = torch.frombuffer(bytearray(SOURCE), dtype=torch.uint8).unfold(0, CONTEXT + 1, CONTEXT)
SHUFFLED = WINDOWS[torch.randperm(len(WINDOWS), generator=torch.Generator().manual_seed(0))]


class Trainer:
    """The example's model and optimizers, with batches of their own."""

    def __init__(self, args: argparse.Namespace, steps: int, batch: int, node: int = 0) -> None:
        """``args`` has the optimizer, the rate and the seed."""
        torch.manual_seed(args.seed)
        self.model = pretrain.Transformer(pretrain.TINY["width"], pretrain.TINY["depth"], CONTEXT)
        self.optimizers = pretrain.optimizers_for(self.model, args.optimizer)
        self._draw = torch.Generator().manual_seed(1000 * args.seed + node)
        self._rate = args.rate
        self._steps = steps
        self._batch = batch

    def step(self, _model: object, number: int) -> None:
        """Train on one batch."""
        rows = torch.randint(HELD_OUT, len(SHUFFLED), (self._batch,), generator=self._draw)
        self.model(SHUFFLED[rows]).backward()
        warmup = min((number + 1) / pretrain.WARMUP_STEPS, 1)
        decay = 0.55 + 0.45 * math.cos(math.pi * number / self._steps)
        unscaled = GradScaler("cpu", enabled=False)
        pretrain.update(self.model, self.optimizers, unscaled, self._rate * warmup * decay)

    @torch.no_grad()
    def held_out_loss(self) -> float:
        """The loss on the windows that nobody trains on."""
        return float(self.model(SHUFFLED[:HELD_OUT]))


def alone(args: argparse.Namespace, steps: int, batch: int = BATCH) -> float:
    """One machine's loss after a whole schedule of so many steps."""
    trainer = Trainer(args, steps, batch)
    for number in range(steps):
        trainer.step(None, number)
    return trainer.held_out_loss()


def scale_as_a_session(trainer: Trainer, node: SimulatedNode) -> None:
    """Let the trainer's optimizers apply the node's rate factor and momentum power."""
    for optimizer in trainer.optimizers.values():
        scale_rates(
            optimizer,
            lambda: node.learner.run_state().rate_factor,
            ExitStack(),
            lambda: node.learner.run_state().momentum_power,
        )


async def together(args: argparse.Namespace) -> float:
    """The loss of the last commit."""
    algorithm = gm.DiLoCo.auto(total_samples=args.nodes * args.steps * BATCH, fragments=FRAGMENTS)
    trainers = [Trainer(args, args.steps, BATCH, index) for index in range(args.nodes)]
    store = SimulatedStore(seed=args.seed)
    nodes = []
    for index, trainer in enumerate(trainers):
        seconds = STEP_SECONDS * (1 + 0.001 * index)
        facts = facts_of(trainer.optimizers.values())
        training = Training(trainer.model, trainer.step, seconds, BATCH, optimizer=facts)
        link = store.view(Connection(latency_seconds=0.03))
        nodes.append(
            SimulatedNode(link, ExtendedSettings(f"node-{index}"), algorithm, training, index)
        )
        scale_as_a_session(trainer, nodes[-1])
    await train_together(nodes, args.steps)
    newest = max(range(args.nodes), key=lambda index: nodes[index].learner.rounds_seen)
    return trainers[newest].held_out_loss()


def speedup(by_multiple: dict[int, float], loss: float) -> float:
    """Interpolates one machine's losses in the logarithm of its steps, or extrapolates them."""
    multiple = 1
    while 4 * multiple in by_multiple and by_multiple[2 * multiple] > loss:
        multiple *= 2
    doubling = by_multiple[multiple] - by_multiple[2 * multiple]
    return multiple * 2 ** ((by_multiple[multiple] - loss) / doubling)


def measure(args: argparse.Namespace) -> dict[str, object]:
    """The losses and speedups of one optimizer at one rate, as means over the seeds."""
    runs = [argparse.Namespace(**vars(args), seed=seed) for seed in args.seeds]
    multiples = [2**power for power in range(max(args.nodes.bit_length(), 2))]
    alone_losses = {
        times: fmean(alone(run, times * args.steps) for run in runs) for times in multiples
    }
    parallel = fmean(alone(run, args.steps, args.nodes * BATCH) for run in runs)
    nodes = fmean(run_virtual(lambda run=run: together(run)) for run in runs)
    return {
        "optimizer": args.optimizer,
        "rate": args.rate,
        "one machine, by its multiple of a node's steps": {
            k: round(v, 3) for k, v in alone_losses.items()
        },
        "data parallel": {
            "loss": round(parallel, 3),
            "speedup": round(speedup(alone_losses, parallel), 1),
        },
        "nodes": {"loss": round(nodes, 3), "speedup": round(speedup(alone_losses, nodes), 1)},
    }


def main() -> None:
    """Print a line of JSON for each optimizer and rate."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--nodes", type=int, default=16)
    parser.add_argument("--steps", type=int, default=500, help="of each node")
    parser.add_argument("--rates", type=float, nargs="+", default=[pretrain.TINY["learning_rate"]])
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1])
    args = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    for rate in args.rates:
        for optimizer in ("adamw", "muon"):
            case = argparse.Namespace(**vars(args), optimizer=optimizer, rate=rate)
            print(json.dumps(measure(case)), flush=True)
