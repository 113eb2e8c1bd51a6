"""Real models: the held-out loss of four nodes, beside one machine and data parallelism.

    uv run --group trainers benchmarks/pretrained.py    about 25 minutes of one core
    uv run --group trainers benchmarks/pretrained.py --models lora --rows rda spectral --seeds 0

The nodes run the library itself in virtual time, on a quick link. Each makes as many steps as the
one machine. "parallel" makes them with four times the batch. The pretrained models are downloaded
from Hugging Face.
"""

import argparse
import json
from statistics import fmean
from typing import Any

import torch
from pretrained_tasks import Task, Trainer, convolutions, encoder, lora

import gradientmail as gm
from gradientmail.algorithm.auto import THIN
from gradientmail.syncer.settings import Settings
from gradientmail.testing.simulated import Connection, SimulatedStore
from gradientmail.testing.virtual_time import run_virtual
from gradientmail.testing.world import SimulatedNode, Training, train_together

NODES, STEP_SECONDS = 4, 2.0
MODELS = {"encoder": encoder, "lora": lora, "convolutions": convolutions}
BATCHES = {"alone": 1, "parallel": NODES}
EXACT = {"delta_dtype": None, "commit_dtype": None, "full_every": None}
FLEETS: dict[str, tuple[dict[str, Any], torch.dtype]] = {
    "rda": ({**EXACT, "merge": gm.Rda()}, torch.float32),
    "spectral": ({**EXACT, "merge": gm.Spectral()}, torch.float32),
    "thin": (THIN, torch.float32),
    "bfloat16-rda": ({**EXACT, "merge": gm.Rda()}, torch.bfloat16),
    "bfloat16-spectral": ({**EXACT, "merge": gm.Spectral()}, torch.bfloat16),
    "bfloat16-thin": (THIN, torch.bfloat16),
}
"""The arguments of ``DiLoCo.auto``, and the parameters' dtype."""
ROWS = [*BATCHES, *FLEETS]


async def together(task: Task, seed: int, options: dict[str, Any], dtype: torch.dtype) -> Trainer:
    """Train on all nodes, and return the one that has the last commit."""
    store, algorithm = SimulatedStore(seed=seed), gm.DiLoCo.auto(**options)
    trainers = [Trainer(task, NODES * seed + index, task.batch, dtype) for index in range(NODES)]
    nodes = []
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
    await train_together(nodes, task.steps)
    return trainers[max(range(NODES), key=lambda index: nodes[index].learner.rounds_seen)]


def loss(model: str, row: str, seed: int) -> float:
    """The held-out loss of one run."""
    torch.manual_seed(seed)
    task = MODELS[model]()
    if row in FLEETS:
        return run_virtual(lambda: together(task, seed, *FLEETS[row])).held_out_loss()
    trainer = Trainer(task, NODES * seed, BATCHES[row] * task.batch)
    for step in range(task.steps):
        trainer.step(step)
    return trainer.held_out_loss()


def main() -> None:
    """Print each row as it is done."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--models", choices=MODELS, nargs="+", default=list(MODELS))
    parser.add_argument(
        "--rows", choices=ROWS, nargs="+", help="default: four; all for the encoder"
    )
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1])
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    for model in args.models:
        for row in args.rows or (ROWS if model == "encoder" else ROWS[:4]):
            losses = [round(loss(model, row, seed), 4) for seed in args.seeds]
            found = json.dumps({"model": model, "row": row, "losses": losses})
            print(
                found if args.json else f"{model:13}{row:18}{fmean(losses):.3f} {losses}",
                flush=True,
            )


if __name__ == "__main__":
    main()
