"""Whether N nodes give one machine's model N times as fast: a GPT, new and then fine-tuned.

The GPT trains on the Python files of the installed packages, and is then fine-tuned on their C and
C++ headers. Both jobs get one machine's best learning rate. Data parallelism gets its own best
rate, and the published design its best outer rate, each to within a factor of two.

The nodes run the library in virtual time, so this compares steps and not seconds. The speedup is
one machine's steps to the same loss, divided by one node's steps. It is interpolated between
complete runs whose lengths double.
"""

import json
import math
import multiprocessing
import os
import tempfile
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor, Future, ProcessPoolExecutor, ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import numpy as np

from gpu.outcome import Outcome
from gpu.quality_jobs import Job, train
from gpu.task import Result, Shape, Task

RATE = 1e-3
OUTER_RATE = 0.35
"""The searches for the best rates start from these."""


class Size(NamedTuple):
    """A model, its batch, and the steps of its pretraining. Fine-tuning has half as many."""

    shape: Shape
    batch: int
    steps: int
    fleets: Sequence[int] = (2, 4, 8)


SIZES = {
    "tiny": Size(Shape(64, 1, 512, 16), batch=4, steps=80, fleets=[2]),
    "5M": Size(Shape(256, 4, 8192, 64), batch=4, steps=800),
    "30M": Size(Shape(512, 8, 8192, 256), batch=16, steps=1600),
}


class Jobs:
    """Runs each job once, for any number of threads. The file ``cache`` keeps the baselines."""

    def __init__(self, pool: Executor, cache: Path | None) -> None:
        self._pool = pool
        self._cache = cache
        self._baselines = json.loads(cache.read_text()) if cache and cache.exists() else {}
        self._started: dict[Job, Future[Result]] = {}
        self._lock = threading.Lock()

    def results(self, jobs: Sequence[Job]) -> list[Result]:
        """Run the jobs side by side, and wait for them."""
        with self._lock:
            for job in jobs:
                if job not in self._started:
                    self._started[job] = self._start(job)
        results = [self._started[job].result() for job in jobs]
        with self._lock:
            for job, result in zip(jobs, results, strict=True):
                if job.method != "nodes":
                    self._baselines[str(job)] = result
            if self._cache:
                self._cache.write_text(json.dumps(self._baselines, indent=1, sort_keys=True))
        return results

    def _start(self, job: Job) -> Future[Result]:
        if job.saves_to or str(job) not in self._baselines:
            return self._pool.submit(train, job)
        known = Future[Result]()
        known.set_result(self._baselines[str(job)])
        return known

    def best(self, job_at: Callable[[float], Job], start: float) -> tuple[float, float]:
        """Return the best rate among ``start`` times the powers of 2, and its loss."""
        rate = start
        while True:
            rates = [rate, rate / 2, rate * 2]
            losses = [result["loss"] for result in self.results(list(map(job_at, rates)))]
            if losses[0] <= min(losses):
                return rate, losses[0]
            rate = rates[losses.index(min(losses))]


def parse(names: Sequence[str], device: str) -> list[str]:
    """Return the sizes to measure. Raises ``ValueError`` for an unknown one."""
    if unknown := set(names) - SIZES.keys():
        raise ValueError(f"{', '.join(unknown)} is not among the sizes {', '.join(SIZES)}")
    return list(names) or ["30M" if device == "cuda" else "tiny"]


def measure(sizes: Sequence[str], device: str, cache: Path | None) -> Iterator[Outcome]:
    """Yield a table for the pretraining of each size, and one for its fine-tuning."""
    workers = math.ceil(0.8 * len(os.sched_getaffinity(0)))
    with (
        tempfile.TemporaryDirectory(prefix="gradientmail-corpus-") as folder,
        ProcessPoolExecutor(workers, multiprocessing.get_context("spawn")) as pool,
        ThreadPoolExecutor(100) as threads,
    ):
        jobs = Jobs(pool, cache)
        tables = [
            threads.submit(_table, f"{name} {kind}", jobs, threads, task, SIZES[name].fleets)
            for name in sizes
            for kind, task in tuned_tasks(name, device, jobs, Path(folder))
        ]
        for table in tables:
            yield table.result()


def tuned_tasks(name: str, device: str, jobs: Jobs, folder: Path) -> Iterator[tuple[str, Task]]:
    """Yield the pretraining of a size and then its fine-tuning, each with its best rate."""
    from gpu.corpus import write_corpora  # only this part needs the package tokenizers

    def tuned(task: Task, start: float) -> Task:
        rate, _ = jobs.best(lambda rate: Job(replace(task, lr=rate)), start)
        return replace(task, lr=rate)

    shape, batch, steps, _ = SIZES[name]
    folder = folder / name
    folder.mkdir()
    python, headers = write_corpora(folder, 2 * steps * batch * shape.context, shape.vocabulary)
    new = tuned(
        Task(device=device, shape=shape, batch=batch, lr=0, steps=steps, tokens=python), RATE
    )
    yield "pretraining", new
    weights = folder / "pretrained.pt"
    jobs.results([Job(new, saves_to=weights)])
    fine_tuning = replace(new, steps=steps // 2, tokens=headers, weights=weights)
    yield "fine-tuning", tuned(fine_tuning, new.lr)


def losses_alone(jobs: Jobs, task: Task) -> dict[int, float]:
    """Return one machine's final loss by the length of its run."""
    lengths = [round(task.steps * 2**power) for power in range(-3, 2)]
    results = jobs.results([Job(replace(task, steps=steps)) for steps in lengths])
    return {steps: result["loss"] for steps, result in zip(lengths, results, strict=True)}


def speedup(loss: float, steps: float, alone: dict[int, float]) -> str:
    """Return the speedup as text, which is a bound if ``loss`` is outside the losses ``alone``."""
    lengths = sorted(alone, key=alone.__getitem__)
    losses = [alone[length] for length in lengths]
    equal = math.exp(np.interp(loss, losses, np.log(lengths)))
    bound = "above " if loss < losses[0] else "below " if loss > losses[-1] else ""
    return f"{bound}{equal / steps:.2f}"


def _table(title: str, jobs: Jobs, threads: Executor, task: Task, fleets: Sequence[int]) -> Outcome:
    cells = {}
    for nodes in fleets:
        cells[f"{nodes} nodes, data parallel"] = nodes, threads.submit(_parallel, jobs, task, nodes)
        for link in ("fast", "slow"):
            job = Job(task, "nodes", nodes, is_slow=link == "slow")
            cells[f"{nodes} nodes, {link} link"] = nodes, threads.submit(_default, jobs, job)
            published = threads.submit(_published, jobs, job)
            cells[f"{nodes} nodes, {link} link, published"] = nodes, published
    alone = losses_alone(jobs, task)
    figures: Result = {"rate": task.lr, "alone": alone}
    lines = [f"one machine, at a rate of {task.lr:g}: loss {alone[task.steps]:.3f}"]
    for name, (nodes, future) in cells.items():
        loss, remark = future.result()
        gain = speedup(loss, task.steps / nodes, alone)
        figures[name] = {"loss": loss, "speedup": gain, "remark": remark}
        lines.append(f"{name}: speedup {gain}, loss {loss:.3f}, {remark}")
    return Outcome(f"quality {title}", figures=figures, lines=lines)


def _default(jobs: Jobs, job: Job) -> tuple[float, str]:
    [result] = jobs.results([job])
    return result["loss"], f"{result['intervals']:.0f} sync intervals"


def _parallel(jobs: Jobs, task: Task, nodes: int) -> tuple[float, str]:
    rate, loss = jobs.best(lambda rate: Job(replace(task, lr=rate), "parallel", nodes), task.lr)
    return loss, f"rate {rate:g}"


def _published(jobs: Jobs, job: Job) -> tuple[float, str]:
    def job_at(rate: float) -> Job:
        return replace(job, method="published", options=(("outer_lr", rate),))

    rate, loss = jobs.best(job_at, OUTER_RATE)
    return loss, f"outer rate {rate:g}"
