"""One case of ``link.py`` or ``race.py``: runs a method's nodes, and evaluates their models."""

import contextlib
import json
import math
import statistics
import sys
from collections.abc import Callable, Sequence
from dataclasses import asdict, replace
from pathlib import Path

import torch

from real_networks import node
from real_networks.harness import TIMEOUT_SECONDS, CaseError, node_environment, store, wait_for
from real_networks.methods import RIVALS
from real_networks.network import Network, network
from real_networks.node import ByteModel, Job, draw, source_text
from real_networks.report import Result

HELD_OUT = 512
"""Windows of held-out text in an evaluation."""
LONGEST_STEP_SECONDS = 5.0
"""The time allowed for each of ``--steps``."""


def train(
    job: Job,
    folder: Path,
    shape: Callable[[Network], None],
    *,
    rivals: Path | None,
    cores: Sequence[int] = (),
) -> None:
    """Run all nodes of a job, on the links that ``shape`` makes. They leave files in the folder.

    ``rivals`` is the Python that has the other libraries. With ``cores``, each node keeps to one.
    """
    python = rivals.absolute() if job.method in RIVALS else sys.executable
    with network(job.nodes) as net, contextlib.ExitStack() as running:
        port = running.enter_context(store(net)) if job.method == "gradientmail" else None
        shape(net)
        for rank in range(net.nodes):
            command = [str(python), node.__file__, json.dumps(asdict(replace(job, rank=rank)))]
            if cores:
                command = ["taskset", "-c", str(cores[rank % len(cores)]), *command]
            running.callback(net.stop, rank)
            net.start(rank, command, node_environment(folder, port), folder / f"node-{rank}.log")
        files = [folder / f"result-{rank}" for rank in range(net.nodes)]
        wait_for(files, net, job.steps * LONGEST_STEP_SECONDS + TIMEOUT_SECONDS)


def parameters_of(job: Job) -> int:
    """The size of a job's model."""
    return sum(parameter.numel() for parameter in ByteModel(job.width, job.depth).parameters())


def evaluate(job: Job, folder: Path, setup: str) -> Result:
    """Make the result of a job from what its nodes left in the folder."""
    nodes = [json.loads((folder / f"result-{rank}").read_bytes()) for rank in range(job.nodes)]
    saved = [folder / f"model-0-{mark}.pt" for mark in range(job.marks)]
    losses = held_out_losses(ByteModel(job.width, job.depth), saved)
    if not all(map(math.isfinite, losses)):
        raise CaseError(f"the training diverged: {losses}")
    first_model = flattened(saved[-1])
    last_model = flattened(folder / f"model-{job.nodes - 1}-{job.marks - 1}.pt")
    ends = [figures["marks"][-1] for figures in nodes]
    seconds = sum(end["seconds"] for end in ends)
    last_end = max(end["seconds"] for end in ends)
    times = [mark["seconds"] for mark in nodes[0]["marks"]]
    if job.counts_joining:  # and closing, until all nodes have the final model
        times[-1] = last_end
    return Result(
        method=job.method,
        setup=setup,
        length=f"{job.steps} steps",
        parameters=parameters_of(job),
        steps_per_second=round(sum(end["steps"] for end in ends) / seconds, 4),
        used_mbit=round(sum(figures["bytes"] for figures in nodes) * 8e-6 / seconds / 2, 3),
        join_seconds=round(max(figures["join"] for figures in nodes), 1),
        forward_ms=round(1000 * nodes[0]["forward"], 2),
        distance=round(float(first_model.dist(last_model) / first_model.norm()), 4),
        seconds=times,
        steps=[mark["steps"] for mark in nodes[0]["marks"]],
        losses=losses,
        busy_cores=round(sum(figures["cpu"] for figures in nodes) / last_end, 2),
    )


def flattened(saved: Path) -> torch.Tensor:
    """All parameters of a saved model as one vector."""
    return torch.nn.utils.parameters_to_vector(torch.load(saved).values())


@torch.no_grad()
def held_out_losses(model: ByteModel, saved: Sequence[Path]) -> list[float]:
    """Bits per byte of each saved model, on text that no node has read."""
    batches = draw(source_text(None), HELD_OUT, torch.Generator().manual_seed(0)).split(16)
    losses = []
    for file in saved:
        model.load_state_dict(torch.load(file))
        losses.append(round(statistics.mean(model(batch).item() for batch in batches), 4))
    return losses
