"""Measures the overhead on a multi-rank node: a step between syncs, a snapshot, and a commit.

    uv run benchmarks/costs/ranks.py [--megabytes 256] [--steps 600]

The ranks are processes on this machine, over gloo. Times are wall times.
"""

import argparse
import multiprocessing
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from statistics import fmean, median
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
import torch.distributed.checkpoint  # imported once, before the ranks are forked
from measure import show
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Shard, distribute_tensor

import gradientmail as gm
from gradientmail.backend.torch.model import TorchParameters
from gradientmail.session.ranks.process_group import connect

STEP_SECONDS = 0.02
TENSORS = 16
REPEATS = 7

type Row = dict[str, object]


def sharded(rows: int) -> nn.ParameterList:
    """Matrices of 1,000 columns, sharded by rows as FSDP2 does."""
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    return nn.ParameterList(
        distribute_tensor(torch.ones(rows, 1000), mesh, [Shard(0)]) for _ in range(TENSORS)
    )


def steps(count: int, sync_every: int) -> Row:
    """Time ``session.step`` in a loop that waits 20 ms, as for a GPU, and then all-reduces."""
    algorithm = gm.DiLoCo(sync_every, 8, sync_warmup=0)
    loss = torch.zeros(())
    between = []
    exchanging = []
    capture = TorchParameters.capture
    with (
        patch.object(TorchParameters, "capture", autospec=True, side_effect=capture) as captured,
        gm.Session(sharded(4), gm.MemoryMailbox(), algorithm=algorithm, callbacks=()) as session,
    ):
        for _ in range(count):
            time.sleep(STEP_SECONDS)
            dist.all_reduce(loss)
            before = (session.rounds_seen, captured.call_count)
            began = time.perf_counter()
            session.step(samples=1)
            took = time.perf_counter() - began
            is_between = before == (session.rounds_seen, captured.call_count)
            (between if is_between else exchanging).append(took)
    return {
        "sync_every": sync_every,
        "rank": dist.get_rank(),
        "median µs": round(median(between) * 1e6),
        "mean µs": round(fmean(between) * 1e6),
        "mean, % of a step": round(100 * fmean(between) / STEP_SECONDS, 2),
        "a step that exchanges, µs": round(median(exchanging or [0]) * 1e6),
    }


def transfers(megabytes: int) -> Row:
    """Time each half of a snapshot and of a commit, in turn with the bare operation."""
    model = sharded(megabytes * 250 // TENSORS)
    size = dist.get_world_size()
    leader, follower = connect(model, None, "local")
    rank = leader or follower
    held = {}
    rank.run_collective("Session", leader and leader.parameters.bind)
    ours = leader and leader.parameters
    whole = {
        name: torch.ones(parameter.shape) for name, parameter in model.named_parameters() if leader
    }
    pieces = {name: parameter.detach().to_local() for name, parameter in model.named_parameters()}
    copies = {name: piece.clone() for name, piece in pieces.items()}

    def in_collective(work: Callable[[], object]) -> Callable[[], object]:
        return lambda: rank.run_collective("state_dict", work)

    def bare(collective: Callable[..., object]) -> None:
        for name, copy in copies.items():
            collective(copy, list(whole[name].chunk(size)) if leader else None, 0)

    works = {
        "snapshot in step": in_collective(lambda: held.update(gather=ours.capture(whole))),
        "bare copy": lambda: [copies[name].copy_(piece) for name, piece in pieces.items()],
        "gather": lambda: leader and held.pop("gather")(),
        "bare gather": lambda: bare(dist.gather),
        "scatter": lambda: leader and held.update(staged=ours.stage(whole)),
        "bare scatter": lambda: bare(dist.scatter),
        "commit in step": in_collective(lambda: ours.apply(held.pop("staged"))),
    }
    times: dict[str, list[float]] = {name: [] for name in works}
    for _ in range(REPEATS + 1):
        for name, work in works.items():
            began = time.perf_counter()
            work()
            dist.barrier()
            times[name].append(time.perf_counter() - began)
    rank.run_collective("close", lambda: None)
    return {"ranks": size} | {name: round(median(ts[1:]) * 1e3, 1) for name, ts in times.items()}


def as_rank(folder: str, rank: int, size: int, work: Callable[..., Row], *arguments: Any) -> Row:
    """Run ``work`` in a process group."""
    dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=size)
    return work(*arguments)


def on_ranks(size: int, *call: Any) -> list[Row]:
    """The rows of ``size`` ranks."""
    fork = multiprocessing.get_context("fork")
    with tempfile.TemporaryDirectory() as folder, ProcessPoolExecutor(size, fork) as pool:
        rows = [pool.submit(as_rank, folder, rank, size, *call) for rank in range(size)]
        return [row.result() for row in rows]


def main() -> None:
    """Print both tables."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument("--megabytes", type=int, default=256, help="a multiple of 32")
    parser.add_argument("--steps", type=int, default=600)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    torch.set_num_threads(1)
    rows = [row for every in (100, 500) for row in on_ranks(2, steps, options.steps, every)]
    show("A step between exchanges, two ranks", rows, as_json=options.json)
    rows = [on_ranks(size, transfers, options.megabytes)[0] for size in (1, 2, 4)]
    show(f"A fragment of {options.megabytes} MB, milliseconds", rows, as_json=options.json)


if __name__ == "__main__":
    main()
