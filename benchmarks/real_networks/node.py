"""One node of ``link.py`` or ``race.py``: the same loop under each method, until it is killed.

Nodes and benchmark coordinate through files in the current folder, which costs the link nothing.
"""

import importlib
import json
import os
import sys
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader

from real_networks.methods import METHODS, RIVALS, SHARDING, Loop
from real_networks.network import DEVICE, publish, wait_for

sys.path.append(str(Path(__file__).parents[2] / "examples"))
from byte_lm import BATCH, LEARNING_RATE, WARMUP, ByteModel, draw, source_text

UNPACED_SECONDS = 0.1
"""A step of the default model takes about this long on one core."""
BENCHMARK = os.getppid()
"""The id of the process that has started this node."""


@dataclass(frozen=True)
class Job:
    """The task of one node."""

    method: str
    rank: int
    nodes: int
    width: int
    depth: int
    steps: int
    """The steps of each node. If the nodes split one loader, this is their mean."""
    marks: int
    """How often the node saves its model, at equal distances in the job."""
    pace: float
    """A forward and a backward pass together take at least this many seconds."""
    batch: int = BATCH
    rate: float = LEARNING_RATE
    seed: int = 0
    counts_joining: bool = False
    """Whether the clock starts before joining. Otherwise it starts once all nodes have joined."""
    options: dict[str, Any] = field(default_factory=dict)
    """The arguments of the method's function."""


def traffic() -> int:
    """Bytes that this node's link has carried, in both directions."""
    counters = Path("/sys/class/net", DEVICE, "statistics")
    return sum(int((counters / name).read_text()) for name in ("rx_bytes", "tx_bytes"))


def meet(job: Job, stage: str) -> float:
    """Wait until all nodes have reached a stage, and return the time at which the last did."""
    publish(f"{stage}-{job.rank}", str(time.monotonic()))
    return max(float(wait_for(f"{stage}-{rank}")) for rank in range(job.nodes))


def make_loop(job: Job, model: ByteModel) -> Loop:
    """The script without any method: one epoch, in which the learning rate decays to 0."""
    is_shared = job.method in SHARDING
    total = job.steps * job.nodes if is_shared else job.steps
    generator = torch.Generator().manual_seed(100 * job.seed + (0 if is_shared else job.rank))
    windows = draw(source_text(0, parts=1), total * job.batch, generator)
    loader = DataLoader(windows, batch_size=job.batch, shuffle=True)
    optimizer = torch.optim.AdamW(model.parameters(), job.rate, (0.9, 0.99), fused=True)
    warmup = WARMUP * total / job.steps
    scheduler = LambdaLR(optimizer, lambda step: min(1, (step + 1) / warmup) * (1 - step / total))
    step_seconds = max(job.pace, UNPACED_SECONDS)
    return Loop(job.rank, job.nodes, job.batch, step_seconds, model, optimizer, scheduler, loader)


def train(job: Job) -> None:
    """Join, wait for the others, train, and publish the result."""
    torch.manual_seed(job.seed)
    model = ByteModel(job.width, job.depth)
    loop = make_loop(job, model)
    total = len(loop.loader)
    if job.method in RIVALS:
        importlib.import_module(job.method)  # so that the import does not count as joining
    began = meet(job, "started")
    cpu_before = time.process_time()
    METHODS[job.method](loop, **job.options)
    marks = []
    steps = 0
    forward_seconds = 0.0
    before_step = 0.0

    def keep_pace(_gradient: torch.Tensor) -> None:
        time.sleep(max(before_step + job.pace - time.monotonic(), 0))

    def save_until(count: int) -> None:
        while len(marks) < count:
            torch.save(model.state_dict(), f"model-{job.rank}-{len(marks)}.pt")
            marks.append({"seconds": round(time.monotonic() - zero, 3), "steps": steps})

    model.embed.weight.register_hook(keep_pace)  # the last gradient, before DDP sends them all
    for _ in loop.epochs:  # a session joins here
        joined = time.monotonic() if job.counts_joining else meet(job, "joined")
        zero = began if job.counts_joining else joined
        traffic_before = traffic()
        for batch in loop.loader:
            before_step = time.monotonic()
            model.zero_grad()
            before_forward = time.thread_time()
            loss = loop.model(batch)
            forward_seconds += time.thread_time() - before_forward
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            loop.optimizer.step()
            loop.scheduler.step()
            steps += 1
            save_until(min(job.marks * loop.scheduler.last_epoch // total, job.marks - 1))
        save_until(job.marks)  # after a session has closed
        result = {
            "marks": marks,
            "bytes": traffic() - traffic_before,
            "join": joined - began,
            "cpu": time.process_time() - cpu_before,
            "forward": forward_seconds / steps,
        }
        publish(f"result-{job.rank}", json.dumps(result))
    while os.getppid() == BENCHMARK:  # the other nodes may still need this one's servers
        time.sleep(0.2)


if __name__ == "__main__":
    train(Job(**json.loads(sys.argv[1])))
