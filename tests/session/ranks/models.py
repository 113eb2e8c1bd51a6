"""One small model in every kind of parallelism, and a loop that gives them the same batches."""

import json
import logging
from logging.handlers import BufferingHandler
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

import gradientmail as gm
import gradientmail.session.ranks.follower
import gradientmail.session.ranks.leader  # once, in the process that ranks are forked from

BATCH = 12
QUICK = {"poll_interval": 0.005, "callbacks": ()}


def lockstep(**options):
    """Options with which a node alone is deterministic."""
    usual = {"sync_every": 4, "fragments": 2, "overlap_steps": 0, "sync_warmup": 0}
    return gm.DiLoCo(**usual | options)


def net(seed=0):
    """Its shards are uneven (7 rows), and some are empty (1 row)."""
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(5, 8), nn.Tanh(), nn.Linear(8, 7), nn.Tanh(), nn.Linear(7, 1))


class Training:
    """``kind`` is ``plain``, or words such as ``fsdp tp compiled``."""

    def __init__(self, kind, model=None, *, data=0):
        words = kind.split()
        self.model = net() if model is None else model
        self.data = data
        self.position = 0
        self.group = None
        self.share = 0
        self.shares = 1
        self.counts = True
        if kind != "plain":
            self._spread(words, dist.get_rank(), dist.get_world_size())
        if "compiled" in words:
            self.model = torch.compile(self.model, backend="aot_eager")

    def _spread(self, words, rank, size):
        self.share = rank
        self.shares = size
        if "ddp" in words:
            self.model = nn.parallel.DistributedDataParallel(self.model)
            self.group = dist.group.WORLD
        elif "hsdp" in words:
            mesh = init_device_mesh("cpu", (2, size // 2), mesh_dim_names=("copy", "shard"))
        elif "tp" in words:
            both = init_device_mesh("cpu", (size // 2, 2), mesh_dim_names=("dp", "tp"))
            plan = {"0": ColwiseParallel(), "2": RowwiseParallel()}
            parallelize_module(self.model, both["tp"], plan)
            mesh = both["dp"]
            self.share = rank // 2
            self.shares = size // 2
            self.counts = rank % 2 == 0
        else:
            mesh = init_device_mesh("cpu", (size,))
        if {"fsdp", "hsdp"} & set(words):
            fully_shard(self.model[4], mesh=mesh)
            fully_shard(self.model, mesh=mesh)

    def session(self, mailbox, algorithm=None, **options):
        options = QUICK | {"group": self.group} | options
        return gm.Session(self.model, mailbox, algorithm=algorithm or lockstep(), **options)

    def train(self, session, steps, before_step=lambda: None):
        for _ in range(steps):
            draw = torch.Generator().manual_seed(1000 * self.data + self.position)
            batch = torch.randn(BATCH, 5, generator=draw).chunk(self.shares)[self.share]
            batch = batch.to(next(self.model.parameters()).device)
            loss = (self.model(batch) - batch.sum(1, keepdim=True).sin()).square().mean()
            loss.backward()
            for parameter in self.model.parameters():
                if parameter.grad is not None:
                    piece(parameter).sub_(piece(parameter.grad), alpha=0.1)
                    parameter.grad = None
            self.position += 1
            before_step()
            session.step(samples=len(batch) * self.counts, loss=loss)

    def evaluate(self):
        with torch.no_grad():
            return self.model(torch.ones(2, 5))


def piece(tensor):
    return tensor._local_tensor.data if isinstance(tensor, DTensor) else tensor.data


def values(model):
    """All parameters in one vector, as this rank would compute with them."""
    whole = (p.full_tensor() if isinstance(p, DTensor) else p for p in model.parameters())
    return torch.cat([p.detach().float().cpu().flatten() for p in whole])


def committed(mailbox):
    model = net(99)
    assert gm.align(model, mailbox) >= 0
    return values(model)


def records(folder):
    return [json.loads(path.read_bytes()) for path in sorted(Path(folder).glob("rounds/*.json"))]


def leases(folder, learner="[!_]*"):
    return list(Path(folder).glob(f"leases/{learner}/*.json"))


def log():
    """The list that gets this process's log records from now on."""
    kept = BufferingHandler(10_000)
    logging.getLogger("gradientmail").addHandler(kept)
    return kept.buffer


def assert_close(found, expected):
    torch.testing.assert_close(found, expected, atol=1e-5, rtol=0)
