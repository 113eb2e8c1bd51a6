"""Training programs that each recorded run was written by, and goes on with.

They use the public interface alone: ``record.py`` ran them with a release, and the tests run them
with the code of today. Their training moves each parameter by numbers that are the same on every
machine.
"""

import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from tests.session.ranks.launch import on_ranks
from torch import nn

import gradientmail as gm
from gradientmail.patterns.shared_queue import shared_queue


def plain_net() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 2))


def half_net() -> nn.Module:
    return plain_net().to(torch.bfloat16)


def table_net() -> nn.Module:
    """Most of it is one tensor."""
    return nn.Sequential(nn.Embedding(24, 4), nn.Linear(4, 2))


def adapter_net() -> nn.Module:
    """Two narrow matrices after a frozen base, so that its run is a fine-tuning job."""
    base = nn.Linear(12, 12).requires_grad_(False)
    return nn.Sequential(base, nn.Linear(12, 2, bias=False), nn.Linear(2, 12, bias=False))


def deep_net() -> nn.Module:
    """Three numbered blocks, each with the buffers of a batch norm."""
    blocks = [nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3)) for _ in range(3)]
    return nn.ModuleDict({"blocks": nn.ModuleList(blocks), "head": nn.Linear(3, 1)})


@dataclass(frozen=True)
class Program:
    """One way to call the library: the model, the run's options and those of a node."""

    net: Callable[[], nn.Module]
    algorithm: gm.DiLoCo | None
    node: dict[str, Any] = field(default_factory=dict)
    ranks: int = 1
    """The processes of the node that is interrupted and goes on."""
    fork_of: str | None = None
    """The program whose run this one's is forked from."""

    @property
    def waits(self) -> bool:
        """Whether learners wait for each round, so that no timing decides what a run comes to."""
        return self.algorithm is not None and self.algorithm.overlap_steps == 0

    def session(self, model: nn.Module, folder: Path, name: str) -> gm.Session:
        more = {"group": dist.group.WORLD} if dist.is_initialized() else {}
        return gm.Session(
            model,
            algorithm=self.algorithm,
            mailbox=gm.FilesystemMailbox(folder),
            learner_id=name,
            poll_interval=0.02,
            **self.node,
            **more,
        )

    def aligned(self, folder: Path) -> tuple[int, dict[str, list[float]]]:
        """The newest round, and what a fresh model holds of it."""
        model = self.model()
        buffers = {name: value for name, value in self.node.items() if name == "buffers"}
        newest = gm.align(model, mailbox=gm.open_mailbox(str(folder), create=False), **buffers)
        return newest, values(model)

    def model(self) -> nn.Module:
        """A model that differs from what any run holds."""
        model = self.net()
        for value in floats(model).values():
            nn.init.constant_(value, 0.25)
        return model


WAITING = {"sync_every": 4, "fragments": 2, "overlap_steps": 0, "quorum_size": 2}
THIN = {"delta_dtype": "F4", "commit_dtype": "F4", "full_every": 4}
PROGRAMS = {
    "plain": Program(plain_net, gm.DiLoCo(**WAITING)),
    "f4-zstd": Program(
        half_net,
        gm.DiLoCo(**WAITING, delta_dtype="F4", commit_dtype="F4"),
        {"compression": "zstd"},
    ),
    "averaged-strided": Program(
        deep_net,
        gm.DiLoCo(**WAITING, partition=gm.Strided(), merge=gm.WeightedMean()),
        {"buffers": "average"},
    ),
    "group": Program(plain_net, gm.DiLoCo(**WAITING), ranks=2),
    "no-options": Program(plain_net, None),
    "thin": Program(plain_net, gm.DiLoCo(**WAITING, **THIN)),
    "auto-thin": Program(plain_net, gm.DiLoCo.auto(**THIN, fragments=2, total_samples=5000)),
    "auto-waiting": Program(plain_net, gm.DiLoCo.auto(**WAITING, sync_warmup=0, total_samples=500)),
    "cut": Program(table_net, gm.DiLoCo(**WAITING, cut_tensors=True)),
    "auto-cut": Program(table_net, gm.DiLoCo.auto(**WAITING, sync_warmup=0, cut_tensors=True)),
    "adapters": Program(adapter_net, gm.DiLoCo.auto(**WAITING, sync_warmup=0, total_samples=5000)),
    "fork": Program(plain_net, gm.DiLoCo(**WAITING), fork_of="plain"),
}


def floats(model: nn.Module) -> dict[str, torch.Tensor]:
    """Parameters and buffers, but for those that count."""
    state = model.state_dict(keep_vars=True)
    return {name: value.data for name, value in state.items() if value.is_floating_point()}


def values(model: nn.Module) -> dict[str, list[float]]:
    """Every parameter and buffer as numbers."""
    return {name: value.flatten().tolist() for name, value in floats(model).items()}


def train(model: nn.Module, seed: int, step: int) -> None:
    """One step of a learner: each value goes a tenth of the way to one of its own."""
    for number, value in enumerate(floats(model).values()):
        places = torch.arange(value.numel()) * 37 + number * 11 + seed * 5 + step * 3
        aims = (places % 101).to(value.dtype).reshape(value.shape) / 101
        # In bfloat16, the rounding of `add_(alpha=)` depends on PyTorch's version or the processor.
        value.mul_(0.9).add_(aims * torch.tensor(0.1, dtype=value.dtype))


def train_steps(session: gm.Session, model: nn.Module, seed: int, steps: range) -> None:
    for step in steps:
        train(model, seed, step)
        session.step(samples=8 + seed)
        if session.algorithm.overlap_steps is None:
            time.sleep(0.1)  # or no round would come in time


def two_learners(program: Program, folder: Path, rounds: int) -> None:
    """Two learners take their steps at the same time until the run has so many rounds."""
    together = threading.Barrier(2, timeout=60)

    def learn(seed: int) -> None:
        model = program.model()
        with program.session(model, folder, f"node-{seed}") as session:
            for step in range(2 * rounds):
                together.wait()
                train_steps(session, model, seed, range(step, step + 1))

    with ThreadPoolExecutor() as threads:
        list(threads.map(learn, range(2)))


class Interrupted(Exception):
    """Ends a program between two rounds."""


def interrupted_learner(program: Program, folder: Path) -> dict[str, Any]:
    """A learner goes on alone and ends a step after its second round; the state that it saved."""
    model = program.model()
    state: dict[str, Any] = {}
    with suppress(Interrupted), program.session(model, folder, "node-1") as session:
        train_steps(session, model, 1, range(5))
        state = session.state_dict()
        raise Interrupted
    return state


def one_learner(program: Program, folder: Path, state: dict[str, Any] | None = None) -> int:
    """A learner goes on alone for eight steps, from ``state`` if there is one.

    Returns the newest round that it holds in the end.
    """
    model = program.model()
    with program.session(model, folder, "node-1") as session:
        if state is not None:
            session.load_state_dict(state)
        train_steps(session, model, 2, range(8))
    return session.rounds_seen


def as_node(program: Program, work: Callable[..., Any], *arguments: Any) -> Any:
    """What ``work(program, *arguments)`` returns on the first rank of the program's node."""
    if program.ranks == 1:
        return work(program, *arguments)
    return on_ranks(program.ranks, work, program, *arguments)[0]


def take_units(folder: Path, name: str, most: int | None = None) -> list[str]:
    """The units of a queue of six that a node gets. If it stops early, the last is unfinished."""
    program = PROGRAMS["plain"]
    units = {unit: unit for unit in "abcdef"}
    with (
        gm.Session(program.model(), folder, algorithm=program.algorithm, learner_id=name),
        shared_queue(units, mailbox=folder, learner_id=name, load=str, prefetch=1) as queue,
    ):
        return list(islice(queue, most))
