"""Turns the description of a job, such as ``nodes 4 sync_every=40``, into the task of a process.

| job | what trains |
|---|---|
| ``plain STEPS`` | one process, for that many steps |
| ``parallel N FACTOR`` | ideal data parallelism: N batches in a step, FACTOR times the rate |
| ``nodes N [OPTIONS]`` | N nodes; the OPTIONS of ``DiLoCo.auto`` are written as in Python |
| ``published N SYNC_EVERY`` | N nodes with the published method |

These flags may follow `` -- ``: ``--shape WIDTH,LAYERS,VOCABULARY,CONTEXT``, ``--batch``, ``--lr``,
``--warmup``, ``--seed`` and ``--muon``.
"""

import argparse
import ast
from dataclasses import replace
from typing import Any

import gradientmail as gm
from gpu.task import Shape, Task

THREADS = 2
"""Each node's background threads. The default assumes that a node has the machine to itself."""


def task_of(job: str, base: Task) -> Task:
    """Return ``base`` as the ``job`` changes it. Raises ``ValueError`` if that is no job."""
    what, _, flags = job.partition(" -- ")
    task = replace(base, **_changes_of(flags))
    match what.split(maxsplit=2):
        case ["plain", steps]:
            return replace(task, steps=int(steps))
        case ["parallel", count, factor]:
            steps = task.steps // int(count)
            return replace(task, steps=steps, accumulation=int(count), lr=task.lr * float(factor))
        case ["nodes", count]:
            return _on_nodes(task, int(count))
        case ["nodes", count, options]:
            return _on_nodes(task, int(count), algorithm=gm.DiLoCo.auto(**_keywords_of(options)))
        case ["published", count, sync_every]:
            algorithm = gm.DiLoCo(
                sync_every=int(sync_every),
                momentum_warmup=0,
                flush_on_close=True,
                total_samples=task.steps,
            )
            return _on_nodes(task, int(count), algorithm=algorithm)
    raise ValueError(f"{job!r} is no job: --help lists them")


def _on_nodes(task: Task, count: int, **options: object) -> Task:
    names = tuple(f"node{index}" for index in range(count))
    return replace(task, nodes=names, options={"threads": THREADS, **options})


def _keywords_of(options: str) -> dict[str, Any]:
    call = ast.parse(f"dict({options})", mode="eval").body
    return {keyword.arg: ast.literal_eval(keyword.value) for keyword in call.keywords}


def _changes_of(flags: str) -> dict[str, Any]:
    parser = argparse.ArgumentParser(prog="JOB --", argument_default=argparse.SUPPRESS)
    parser.add_argument("--shape", type=lambda text: Shape(*map(int, text.split(","))))
    parser.add_argument("--batch", type=int)
    parser.add_argument("--lr", type=float)
    parser.add_argument("--warmup", type=float)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--muon", action="store_true")
    return vars(parser.parse_args(flags.split()))
