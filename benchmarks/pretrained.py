"""Fine-tuning: how much sooner four nodes that share an epoch's steps are than one machine.

    uv run --group trainers benchmarks/pretrained.py    about 45 minutes of one core
    uv run --group trainers benchmarks/pretrained.py --jobs lora --merge spectral --seeds 0

One machine makes a quarter, half or all of the job's steps, each time with a whole schedule. Data
parallelism makes a quarter of them with four times the batch. The nodes run the library itself,
with no options, in virtual time on a quick link. A speedup is the steps that one machine needs for
the same held-out loss, over a node's steps. The models are downloaded from Hugging Face.
"""

import argparse
import json
from dataclasses import replace
from statistics import fmean

import torch
from pretrained_tasks import (
    Task,
    Trainer,
    bfloat16,
    convolutions,
    encoder,
    epoch,
    lora,
    reward,
    whole,
)

import gradientmail as gm
from gradientmail.syncer.settings import Settings
from gradientmail.testing.simulated import Connection, SimulatedStore
from gradientmail.testing.virtual_time import run_virtual
from gradientmail.testing.world import SimulatedNode, Training, train_together

NODES, STEP_SECONDS = 4, 8.0
JOBS = {job.__name__: job for job in (whole, lora, bfloat16, encoder, reward, convolutions)}
BASELINES = {"quarter": (4, 1), "half": (2, 1), "all": (1, 1), "parallel": (NODES, NODES)}
"""By what each divides the job's steps, and multiplies its batch."""
MERGES = {"auto": {}, "rda": {"merge": gm.Rda()}, "spectral": {"merge": gm.Spectral()}}


async def together(task: Task, seed: int, merge: str) -> Trainer:
    """Train on all nodes, and return the one that has the last commit."""
    algorithm = gm.DiLoCo.auto(total_samples=task.steps * task.batch, **MERGES[merge])
    rows, share = epoch(task, seed), replace(task, steps=task.steps // NODES)
    trainers = [Trainer(share, rows) for _ in range(NODES)]
    store, nodes = SimulatedStore(seed=seed), []
    for index, trainer in enumerate(trainers):
        training = Training(
            trainer.model,
            lambda _, step, trainer=trainer: trainer.step(step),
            step_seconds=STEP_SECONDS * (1 + 0.002 * index),
            samples=task.batch,
            average_buffers=any("running_mean" in name for name in trainer.model.state_dict()),
        )
        link, settings = store.view(Connection(latency_seconds=0.03)), Settings(f"node-{index}")
        nodes.append(SimulatedNode(link, settings, algorithm, training, seed=index))
    await train_together(nodes, share.steps)
    return trainers[max(range(NODES), key=lambda index: nodes[index].learner.rounds_seen)]


def loss(job: str, row: str, seed: int, rate: float = 1.0) -> float:
    """The held-out loss of a baseline, or of nodes with a merge. ``rate`` multiplies the job's."""
    torch.manual_seed(seed)
    task = JOBS[job]()
    task = replace(task, rate=rate * task.rate)
    if row in MERGES:
        return run_virtual(lambda: together(task, seed, row)).held_out_loss()
    fewer, larger = BASELINES[row]
    changed = replace(task, steps=task.steps // fewer, batch=task.batch * larger)
    trainer = Trainer(changed, epoch(task, seed))
    for step in range(changed.steps):
        trainer.step(step)
    return trainer.held_out_loss()


def speedup(losses: dict[str, float], row: str) -> float:
    """Interpolates one machine's losses in the logarithm of its steps, or extrapolates them."""
    gain = losses["half"] - losses[row]
    doubling = losses["half"] - losses["all"] if gain > 0 else losses["quarter"] - losses["half"]
    return 2 * 2 ** (gain / doubling)


def main() -> None:
    """Print each job as it is done."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--jobs", choices=JOBS, nargs="+", default=list(JOBS))
    parser.add_argument("--merge", choices=MERGES, default="auto")
    parser.add_argument("--rate", type=float, default=1.0, help="multiplies the nodes' rate")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1])
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    for job in args.jobs:
        losses = {row: fmean(loss(job, row, seed) for seed in args.seeds) for row in BASELINES}
        losses["nodes"] = fmean(loss(job, args.merge, seed, args.rate) for seed in args.seeds)
        speedups = {row: speedup(losses, row) for row in ("parallel", "nodes")}
        if args.json:
            print(json.dumps({"job": job, "losses": losses, "speedups": speedups}), flush=True)
        else:
            print(f"{job:13}loss:", *(f"{row} {one:.3f} " for row, one in losses.items()), end="")
            print(" speedup:", *(f"{row} {one:.2f} " for row, one in speedups.items()), flush=True)


if __name__ == "__main__":
    main()
