"""The processes of the benchmark. ``fleet.py`` starts each as ``python -m gpu.roles ROLE NAME``.

A process reads its task from ``NAME.task`` in the working folder, and writes ``NAME.json`` there.
"""

import gc
import json
import pickle
import sys
import threading
import time
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import torch

from gpu.recorder import Recorder
from gpu.task import Result, Task
from gpu.training import Training
from gradientmail.events import Event, SnapshotPublished

PLAIN_SECONDS = {"cuda": 10.0, "cpu": 1.0}
"""How long the plain loop is timed, by device."""
FEWEST_PLAIN_STEPS = 60
LONGER = 8
"""The job is this many times as long as the nodes train. So they see at least three intervals."""
PEER_CHANGE = 10
"""A peer's change in a sync interval, in learning rates. Much less would get real steps clipped."""
PLAN = Path("plan")
"""Holds the job's steps and the seconds of a step, once the aggregator has created the run."""


def meet(task: Task, place: str) -> None:
    """Wait until all nodes have reached ``place``."""
    Path(f"{task.name}.{place}").touch()
    for name in task.nodes:
        wait_for(Path(f"{name}.{place}"))


def wait_for(path: Path) -> None:
    """Wait until the file exists."""
    while not path.exists():
        time.sleep(0.02)


def aggregator(task: Task) -> Result:
    """Time the plain loop, and then the same loop with a new model, as the node that joins first.

    One process does both, so that they share the compiled code, the cores and the state of the GPU.
    """
    # Autograd's thread would spin while the GPU's queue is full, and so blur the CPU times.
    torch.autograd.set_multithreading_enabled(False)
    plain = _plain_loop(task)
    gc.collect()
    torch.cuda.empty_cache()

    later = plain["done"][len(plain["done"]) // 2 :]
    step_seconds = (later[-1] - later[0]) / (len(later) - 1)
    steps = len(task.nodes) * round(LONGER * task.seconds / step_seconds)
    training = Training(task)
    training.warm_up()
    recorder = Recorder(task.device)
    for index, _ in enumerate(recorder.watch(training.steps_as_node(steps, recorder.note))):
        if index == 0:
            draft = PLAN.with_suffix(".draft")
            draft.write_text(json.dumps([steps, step_seconds]))
            draft.rename(PLAN)
            meet(task, "joined")
        training.step()
    parameters = sum(weight.numel() for weight in training.model.parameters())
    return recorder.result() | {"plain": plain, "parameters": parameters}


def _plain_loop(task: Task) -> Result:
    training = Training(task)
    training.warm_up()
    meet(task, "ready")
    recorder = Recorder(task.device)
    for _ in recorder.watch(_steps_for(PLAIN_SECONDS[task.device])):
        training.step()
    return recorder.result()


def _steps_for(seconds: float) -> Iterator[int]:
    deadline = time.monotonic() + seconds
    for step in count():
        if step >= FEWEST_PLAIN_STEPS and time.monotonic() > deadline:
            return
        yield step


def peer(task: Task) -> Result:
    """Stand for a node on another GPU: sleep in place of each step, and sync like any node.

    It computes no gradients, so it has no optimizer state and compiles nothing. It changes its
    weights once in each sync interval.
    """
    training = Training(task)
    torch.cuda.manual_seed(task.nodes.index(task.name))
    meet(task, "ready")
    wait_for(PLAN)
    steps, step_seconds = json.loads(PLAN.read_text())
    needs_change = threading.Event()
    needs_change.set()

    def note_snapshot(event: Event) -> None:
        if isinstance(event, SnapshotPublished) and event.fragment == 0:
            needs_change.set()

    recorder = Recorder("cpu")  # marks on the GPU would take time slices from the aggregator
    numbers = training.steps_as_node(steps, recorder.note, note_snapshot)
    for index, _ in enumerate(recorder.watch(numbers)):
        if index == 0:
            meet(task, "joined")
        time.sleep(step_seconds)
        if needs_change.is_set():
            needs_change.clear()
            _add_noise(training.model, PEER_CHANGE * task.lr)
        training.step_optimizers()
    return recorder.result()


@torch.no_grad()
def _add_noise(model: torch.nn.Module, scale: float) -> None:
    """Add one random row to all rows of each weight, which takes one pass over the model."""
    for weight in model.parameters():
        weight.add_(torch.randn(weight.shape[-1], device=weight.device), alpha=scale)


ROLES = {"aggregator": aggregator, "peer": peer}

if __name__ == "__main__":
    role, name = sys.argv[1:]
    result = ROLES[role](pickle.loads(Path(f"{name}.task").read_bytes()))
    Path(f"{name}.json").write_text(json.dumps(result))
