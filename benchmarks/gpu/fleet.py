"""Runs processes of ``roles.py`` side by side in a temporary folder, and collects their records."""

import json
import os
import pickle
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from gpu.task import Result, Task

BENCHMARKS = Path(__file__).resolve().parents[1]
TAIL_CHARACTERS = 3000


class Run(NamedTuple):
    """What the processes have left behind. The dicts are by the names of their tasks."""

    statuses: dict[str, int]
    results: dict[str, Result]
    logs: dict[str, str]
    aggregators: list[tuple[int, str]]
    """From the mailbox's journal: each round with a new aggregator, and that node."""

    def failure(self) -> str:
        """Return the exit statuses and the ends of the logs; empty if no process has failed."""
        if not any(self.statuses.values()):
            return ""
        tails = (f"--- {name}\n{log[-TAIL_CHARACTERS:]}" for name, log in self.logs.items())
        return "\n".join([f"the exit statuses are {self.statuses}", *tails])


def run(parts: Sequence[tuple[str, Task]], patience: float) -> Run:
    """Run each task in its role. All are killed if one fails, or after ``patience`` seconds."""
    with tempfile.TemporaryDirectory(prefix="gradientmail-gpu-") as name:
        folder = Path(name)
        with ExitStack() as stack:
            processes = {}
            for role, task in parts:
                process = processes[task.name] = stack.enter_context(_start(role, task, folder))
                stack.callback(process.kill)
            _wait(list(processes.values()), time.monotonic() + patience)
        statuses = {name: process.returncode for name, process in processes.items()}
        finished = [name for name, status in statuses.items() if status == 0]
        return Run(
            statuses,
            results={name: json.loads((folder / f"{name}.json").read_text()) for name in finished},
            logs={name: (folder / f"{name}.log").read_text(errors="replace") for name in statuses},
            aggregators=_aggregators_in(folder),
        )


def _start(role: str, task: Task, folder: Path) -> subprocess.Popen[bytes]:
    (folder / f"{task.name}.task").write_bytes(pickle.dumps(task))
    paths = [*filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep)), BENCHMARKS]
    environment = {"PYTHONPATH": os.pathsep.join(str(Path(path).resolve()) for path in paths)}
    if task.device == "cpu":
        environment["OMP_NUM_THREADS"] = "1"
    with (folder / f"{task.name}.log").open("w") as log:
        process = subprocess.Popen(
            [sys.executable, "-u", "-m", "gpu.roles", role, task.name],
            cwd=folder,
            env=os.environ | environment,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )
    if task.cores:
        os.sched_setaffinity(process.pid, task.cores)  # its later threads inherit this
    return process


def _wait(processes: Sequence[subprocess.Popen[bytes]], deadline: float) -> None:
    while time.monotonic() < deadline:
        statuses = [process.poll() for process in processes]
        if any(statuses) or None not in statuses:
            return
        time.sleep(0.2)


def _aggregators_in(folder: Path) -> list[tuple[int, str]]:
    """The keys are ``journal/{run}/{round}.{number}.{learner}.{kind}.{token}.json``."""
    keys = (path.name.split(".") for path in folder.glob("*/journal/*/*.merges.*.json"))
    return sorted((int(key[0]), key[2]) for key in keys)
