"""What a session costs a GPU's loop: one node trains and aggregates, beside three idle peers.

The peers stand for nodes on other GPUs, and sleep in place of their steps. With 16 cores, the
training node has seven and each peer three. The mailbox is a folder, so the network is free.
The nodes leave their job after an eighth of it.

| variant | the training node | the peers |
|---|---|---|
| default | default settings | ``backend=NumpyBackend()``, to spare the shared GPU |
| numpy | ``backend=NumpyBackend()`` | ``backend=NumpyBackend()`` |
| shared | default settings | default settings |

The peers' copies to and from the shared GPU always count against the training node.
"""

import math
import os
from collections.abc import Iterator, Sequence
from dataclasses import replace
from statistics import fmean
from typing import NamedTuple

from gpu import fleet, steady_state
from gpu.outcome import Outcome
from gpu.task import Result, Shape, Task

GIB = 2**30
AGGREGATOR = "trainer"
PEERS = ("peer1", "peer2", "peer3")
CORES = (slice(0, 7), slice(7, 10), slice(10, 13), slice(13, 16))
"""Which of the available cores each node gets, if there are that many."""
PATIENCE = 300
"""A run is killed after this many seconds, plus twice its training time."""


class Size(NamedTuple):
    """A model, its batch, and the seconds for which the nodes train it by default."""

    shape: Shape
    batch: int
    seconds: float


class Variant(NamedTuple):
    """Which nodes pass ``backend=NumpyBackend()``."""

    aggregator_uses_numpy: bool
    peers_use_numpy: bool


SIZES = {
    "tiny": Size(Shape(64, 2, 512, 32), batch=4, seconds=12),
    "124M": Size(Shape(768, 12, 50304, 1024), batch=16, seconds=60),
    "1B": Size(Shape(2048, 18, 50304, 1024), batch=8, seconds=150),
}
VARIANTS = {
    "default": Variant(aggregator_uses_numpy=False, peers_use_numpy=True),
    "numpy": Variant(aggregator_uses_numpy=True, peers_use_numpy=True),
    "shared": Variant(aggregator_uses_numpy=False, peers_use_numpy=False),
}
DEFAULT_JOBS = ("124M", "1B")


def parse(jobs: Sequence[str], device: str) -> list[tuple[str, str]]:
    """Return the size and variant of each run in jobs such as ``1B:default,numpy``.

    On a CPU every size is ``tiny``. Raises ``ValueError`` for an unknown name.
    """
    runs = []
    for job in jobs or DEFAULT_JOBS:
        size, _, variants = job.partition(":")
        for variant in (variants or "default").split(","):
            if size not in SIZES or variant not in VARIANTS:
                raise ValueError(f"{job}: the sizes are {[*SIZES]}, the variants {[*VARIANTS]}")
            runs.append((size if device == "cuda" else "tiny", variant))
    return list(dict.fromkeys(runs))


def measure(
    runs: Sequence[tuple[str, str]], device: str, seconds: float | None
) -> Iterator[Outcome]:
    """Yield the outcome of each run. Without ``seconds``, each size trains for its own time."""
    for size_name, variant in runs:
        size = SIZES[size_name]
        task = Task(
            device=device,
            shape=size.shape,
            batch=size.batch,
            lr=3e-4,
            seconds=seconds or size.seconds,
            nodes=(AGGREGATOR, *PEERS),
        )
        run = fleet.run(_parts_of(task, VARIANTS[variant]), PATIENCE + 2 * task.seconds)
        yield _outcome_of(f"cost {size_name}:{variant}", run)


def _parts_of(task: Task, variant: Variant) -> list[tuple[str, Task]]:
    available = tuple(sorted(os.sched_getaffinity(0)))
    parts = []
    for name, share in zip(task.nodes, CORES, strict=True):
        is_peer = name in PEERS
        own = replace(
            task,
            name=name,
            uses_numpy=variant.peers_use_numpy if is_peer else variant.aggregator_uses_numpy,
            cores=available[share] if len(available) >= CORES[-1].stop else (),
        )
        parts.append(("peer" if is_peer else "aggregator", own))
    return parts


def _outcome_of(title: str, run: fleet.Run) -> Outcome:
    if failure := run.failure():
        return Outcome(title, run, failure=failure)
    if not run.aggregators or run.aggregators[0] != (0, AGGREGATOR):
        failure = f"the training node was not the first aggregator: {run.aggregators}"
        return Outcome(title, run, failure=failure)
    others = (number for number, name in run.aggregators if name != AGGREGATOR)
    window = steady_state.steady_window(run.results[AGGREGATOR], min(others, default=math.inf))
    if window is None:
        failure = (
            "the training node has committed too few rounds while it trained. Raise --seconds. "
            f"The aggregators by first round were {run.aggregators}"
        )
        return Outcome(title, run, failure=failure)
    figures = _figures_of(run, window)
    return Outcome(title, run, figures, _lines_of(figures))


def _figures_of(run: fleet.Run, window: steady_state.Window) -> Result:
    node = run.results[AGGREGATOR]
    peers = [run.results[name] for name in PEERS]
    plain = steady_state.plain_step(node["plain"])
    seconds = window.end - window.start
    steps = steady_state.steps_in(node, window)
    own_cpu = steady_state.other_threads_in(node, window) - steps * plain.other_threads
    peer_cpu = fmean(steady_state.other_threads_in(peer, window) for peer in peers)
    snapshots = [
        event
        for result in run.results.values()
        for event in steady_state.events_of(result, "SnapshotPublished")
        if event["round"] in window.rounds
    ]
    return {
        "parameters": node["parameters"],
        "plain_step": plain.seconds,
        "plain_error": plain.error,
        "plain_steps": plain.steps,
        "plain_gpu_gib": node["plain"]["gpu_bytes"] / GIB,
        "first_round": window.rounds[0],
        "last_round": window.rounds[-1],
        "window_seconds": seconds,
        "intervals": window.intervals,
        "snapshots_per_round": len(snapshots) / len(window.rounds),
        "kept": steps * plain.seconds / seconds,
        "interval_seconds": seconds / window.intervals,
        "interval_steps": steps / window.intervals,
        "limit": steady_state.limit_in(node, window),
        "aggregator_cpu": own_cpu / window.intervals,
        "peer_cpu": peer_cpu / window.intervals,
        "gpu_gib": (node["gpu_bytes"] - node["plain"]["gpu_bytes"]) / GIB,
        "host_gib": (node["host_bytes"] - node["plain"]["host_bytes"]) / GIB,
        "join": node["join"],
        "peer_join": fmean(peer["join"] for peer in peers),
        "close": node["close"],
    }


LINES = (
    "plain script: {parameters:,} parameters, {plain_gpu_gib:.2f} GiB on the GPU",
    "plain step: {plain_step:.5f} s ± {plain_error:.2%}, over {plain_steps} steps",
    "steady state: {window_seconds:.1f} s, {intervals:.3g} sync intervals",
    "aggregator: the training node, in all of the rounds {first_round} to {last_round}",
    "snapshots in a round: {snapshots_per_round:.1f}",
    "steps kept: {kept:.1%}",
    "sync interval: {interval_seconds:.2f} s, {interval_steps:.1f} steps; limited by: {limit}",
    "CPU time of a sync interval: {aggregator_cpu:.3f} s, and {peer_cpu:.3f} s on a peer",
    "extra memory: {gpu_gib:.2f} GiB on the GPU, {host_gib:.2f} GiB on the host",
    "join: {join:.1f} s, and {peer_join:.1f} s on a peer",
    "close: {close:.1f} s",
)


def _lines_of(figures: Result) -> list[str]:
    return [line.format_map(figures) for line in LINES]
