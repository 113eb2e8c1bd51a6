"""Whether N nodes give one machine's model N times as fast: a GPT of 30 M parameters on code.

All processes share the one GPU, so this compares steps and not seconds. The speedup is the plain
script's steps to the same loss, divided by one node's steps. It is interpolated between the jobs
``plain`` that have the same flags. Nodes that share a GPU step more slowly, so their sync interval
has fewer steps than it would on GPUs of their own.
"""

import math
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median

import numpy as np

from gpu import fleet
from gpu.outcome import Outcome
from gpu.quality_jobs import task_of
from gpu.steady_state import events_of
from gpu.task import Shape, Task

BASES = {
    "cuda": Task(device="cuda", shape=Shape(512, 8, 8192, 512), batch=32, lr=1e-3, steps=2000),
    "cpu": Task(device="cpu", shape=Shape(64, 2, 512, 32), batch=8, lr=3e-3, steps=400),
}
"""The job that the descriptions change, by device."""
AT_ONCE = 4
"""This many jobs of one process run side by side. Nodes have the GPU to themselves."""
PATIENCE = 300
"""A job is killed after this many seconds, plus a tenth of a second for each batch."""


def parse(jobs: Sequence[str], device: str, steps: int | None) -> dict[str, Task]:
    """Return the task of each job, or of the default jobs. Raises ``ValueError`` for a bad one."""
    base = replace(BASES[device], steps=steps or BASES[device].steps)
    plain = [f"plain {base.steps // divisor}" for divisor in (1, 2, 4)]
    return {job: task_of(job, base) for job in jobs or [*plain, "parallel 4 2", "nodes 4"]}


def measure(tasks: Mapping[str, Task]) -> Iterator[Outcome]:
    """Yield the outcome of each job: first those of one process, then those of nodes."""
    with tempfile.TemporaryDirectory(prefix="gradientmail-corpus-") as folder:
        train = partial(_train, tokens=_corpus_for(list(tasks.values()), Path(folder)))
        alone = {job: task for job, task in tasks.items() if not task.nodes}
        with ThreadPoolExecutor(AT_ONCE) as pool:
            runs = dict(zip(alone, pool.map(train, alone.values()), strict=True))
        for job, run in runs.items():
            yield _outcome_of(job, run, _plain_losses(job, tasks, runs))
        for job, task in tasks.items():
            if task.nodes:
                yield _outcome_of(job, train(task), _plain_losses(job, tasks, runs))


def _corpus_for(tasks: Sequence[Task], folder: Path) -> Path:
    from gpu.corpus import write_tokens  # only this part needs the package tokenizers

    path = folder / "tokens.npy"
    wanted = max(each.steps * each.accumulation * each.batch * each.shape.context for each in tasks)
    count = write_tokens(path, wanted, min(task.shape.vocabulary for task in tasks))
    print(f"the corpus has {count:,} tokens; the longest job reads {wanted:,}", flush=True)
    return path


def _train(task: Task, tokens: Path) -> fleet.Run:
    names = task.nodes or [task.name]
    parts = [("learner", replace(task, name=name, tokens=tokens)) for name in names]
    return fleet.run(parts, PATIENCE + task.steps * task.accumulation / 10)


def _plain_losses(
    job: str, tasks: Mapping[str, Task], runs: Mapping[str, fleet.Run]
) -> dict[int, float]:
    """Return the plain script's loss by its steps, with the flags of ``job``."""
    flags = job.partition(" -- ")[2]
    return {
        tasks[other].steps: run.results["plain"]["loss"]
        for other, run in runs.items()
        if other.startswith("plain") and other.partition(" -- ")[2] == flags and not run.failure()
    }


def _outcome_of(job: str, run: fleet.Run, plain: Mapping[int, float]) -> Outcome:
    title = f"quality {job}"
    if failure := run.failure():
        return Outcome(title, run, failure=failure)
    results = list(run.results.values())
    loss = results[0]["loss"]
    if not math.isfinite(loss):
        return Outcome(title, run, failure=f"the loss is {loss}")
    steps = [len(result["done"]) for result in results]
    seconds = max(result["seconds"] for result in results)
    figures = {"loss": loss, "steps": steps, "seconds": seconds}
    parts = [f"loss {loss:.4f}", f"{'+'.join(map(str, steps))} steps in {seconds:.0f} s"]
    if intervals := [event["steps"] for event in events_of(results[0], "SnapshotPublished")]:
        figures["interval_steps"] = median(intervals)
        parts.append(f"sync interval {median(intervals):.0f} steps")
    if plain and not job.startswith("plain"):
        figures["speedup"] = _speedup(loss, sum(steps) / len(steps), plain)
        parts.append(f"speedup in steps {figures['speedup']}")
    return Outcome(title, run, figures, ["; ".join(parts)])


def _speedup(loss: float, steps: float, plain: Mapping[int, float]) -> str:
    """Return the speedup as text, which is a bound if ``loss`` is outside the ``plain`` losses."""
    lengths = sorted(plain, key=plain.__getitem__)
    losses = [plain[length] for length in lengths]
    equal = math.exp(np.interp(loss, losses, np.log(lengths)))
    bound = "above " if loss < losses[0] else "below " if loss > losses[-1] else ""
    return f"{bound}{equal / steps:.2f}"
