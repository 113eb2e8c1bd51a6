"""One node of ``link.py``: the same training loop under each method. It trains until it is killed.

Nodes and benchmark coordinate through files in the current folder, which costs the link nothing.
"""

import importlib
import itertools
import json
import os
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import nn

from links.methods import METHODS, RIVALS, Loop
from links.network import DEVICE, publish, wait_for

sys.path.append(str(Path(__file__).parents[2] / "examples"))
from byte_lm import BATCH, LEARNING_RATE, WARMUP, ByteModel, draw, source_text

UNPACED_SECONDS = 0.1
"""A step of the default model takes about this long on one core."""


@dataclass(frozen=True)
class Job:
    """The task of one node."""

    method: str
    rank: int
    nodes: int
    width: int
    depth: int
    unit: str
    """The unit of ``marks``: "seconds" or "steps"."""
    marks: list[float]
    """When the node saves its model. The learning rate reaches 0 at the last."""
    pace: float
    """A forward and a backward pass together take at least this many seconds."""


def traffic() -> int:
    """Bytes that this node's link has carried, in both directions."""
    counters = Path("/sys/class/net", DEVICE, "statistics")
    return sum(int((counters / name).read_text()) for name in ("rx_bytes", "tx_bytes"))


def meet(job: Job, stage: str) -> float:
    """Wait until all nodes have reached a stage, and return the time at which the last did."""
    publish(f"{stage}-{job.rank}", str(time.monotonic()))
    return max(float(wait_for(f"{stage}-{rank}")) for rank in range(job.nodes))


def train(job: Job) -> None:
    """Join, wait for the others, and train."""
    parent = os.getppid()
    torch.manual_seed(0)
    model = ByteModel(job.width, job.depth)
    text = source_text(0, parts=1)
    generator = torch.Generator().manual_seed(job.rank)
    optimizer = torch.optim.AdamW(model.parameters(), betas=(0.9, 0.99), fused=True)
    loop = Loop(job.rank, job.nodes, BATCH, max(job.pace, UNPACED_SECONDS), model, optimizer)
    if job.method in RIVALS:
        importlib.import_module(job.method)  # so that the import does not count as joining
    began = meet(job, "started")
    METHODS[job.method](loop)
    joined = meet(job, "joined")
    traffic_before = traffic()
    marks = []
    progress = 0.0
    forward_seconds = 0.0
    before_step = time.monotonic()

    def keep_pace(_gradient: torch.Tensor) -> None:
        time.sleep(max(before_step + job.pace - time.monotonic(), 0))

    model.embed.weight.register_hook(keep_pace)  # the last gradient, before DDP sends them all
    for step in itertools.count(1):
        before_step = time.monotonic()
        optimizer.param_groups[0]["lr"] = LEARNING_RATE * min(1, step / WARMUP) * (1 - progress)
        optimizer.zero_grad()
        before_forward = time.thread_time()
        loss = loop.model(draw(text, BATCH, generator))
        forward_seconds += time.thread_time() - before_forward
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        loop.optimizer.step()
        loop.after_step()
        now = {"seconds": round(time.monotonic() - joined, 3), "steps": step}
        progress = min(1, now[job.unit] / job.marks[-1])
        if len(marks) < len(job.marks) and now[job.unit] >= job.marks[len(marks)]:
            torch.save(model.state_dict(), f"model-{job.rank}-{len(marks)}.pt")
            marks.append(now)
            if len(marks) == len(job.marks):
                result = {
                    "marks": marks,
                    "bytes": traffic() - traffic_before,
                    "join": joined - began,
                    "forward": forward_seconds / step,
                }
                publish(f"result-{job.rank}", json.dumps(result))
        if os.getppid() != parent:  # the benchmark was killed
            return


if __name__ == "__main__":
    train(Job(**json.loads(sys.argv[1])))
