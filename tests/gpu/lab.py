"""Runs a situation's program once for each role, and collects what the processes leave behind."""

import json
import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, chdir, suppress
from pathlib import Path
from unittest.mock import patch

import numpy as np
from tests import forked
from tests.gpu.device import IS_CUDA

ROOT = Path(__file__).parents[2]
PATIENCE = 200 if IS_CUDA else 600
"""The seconds after which a situation's processes print their stacks and exit."""
LAST_SECONDS = 10
"""The seconds that the processes get after that, or after one of them has failed."""
TAIL_LINES = 80
ENVIRONMENT = {
    "GLOO_SOCKET_IFNAME": "lo",
    "HF_HUB_OFFLINE": "1",
    "NCCL_SOCKET_IFNAME": "lo",
    "OMP_NUM_THREADS": "2" if IS_CUDA else "1",
    "PYTHONUNBUFFERED": "1",
    "TORCHINDUCTOR_COMPILE_THREADS": "1",
    "XLA_PYTHON_CLIENT_PREALLOCATE": "false",
}


class Lab(ExitStack):
    """The processes of one situation, with the figures and the failures that were found so far.

    The end of the ``with`` block kills every process that still runs.
    """

    def __init__(self, situation, folder):
        super().__init__()
        self.situation = situation
        self.nodes = situation.nodes
        self.roles = (*situation.nodes, "plain")
        self.folder = folder
        self.mailbox = str(folder / "run")
        self.processes = {}
        self.figures = []
        self.failures = []
        self._deadline = time.time() + PATIENCE

    def start(self, name):
        """Start the process of a role, in a working folder of its own.

        On a CPU it is forked unless the situation has a launcher, which saves importing PyTorch.
        """
        program = str(self.situation.program)
        launcher = self.situation.launcher
        log = self.folder / f"{name}.log"
        log.touch()
        (self.folder / name).mkdir(exist_ok=True)
        (self.folder / f"{name}.pid").unlink(missing_ok=True)
        with patch.dict(os.environ, self._environment(name)), chdir(self.folder / name):
            if launcher or IS_CUDA:
                prefix = launcher(self, name) if launcher else [sys.executable]
                process = _spawn([*prefix, program], log)
            else:
                process = forked.Forked(_run_program, program, log)
        self.processes[name] = self.enter_context(process)
        self.callback(self._kill, name, process)

    def wait_for(self, *files):
        """Wait until the ``files`` exist. If a node ends before, note that and return False."""
        while not all((self.folder / file).exists() for file in files):
            has_ended = any(self.processes[name].poll() is not None for name in self.nodes)
            if has_ended or time.time() > self._deadline:
                return self.require(False, f"the nodes have not reached {', '.join(files)}")
            time.sleep(0.02)
        return True

    def wait(self):
        """Wait for the processes, and kill those that hang or that outlive a failed one."""
        deadline = self._deadline + LAST_SECONDS
        while time.time() < deadline:
            statuses = [process.poll() for process in self.processes.values()]
            if None not in statuses:
                return
            if any(statuses):
                deadline = min(deadline, time.time() + LAST_SECONDS)
            time.sleep(0.1)
        for name, process in self.processes.items():
            self.require(process.poll() is not None, f"{name} had to be killed")
            self._kill(name, process)

    def require(self, condition, failure):
        """Note the ``failure`` unless the ``condition`` holds. Return whether it holds."""
        if not condition:
            self.failures.append(failure)
        return bool(condition)

    def show(self, figure):
        """Add a figure of all roles to the line of figures."""
        values = (str(self.result(name).get(figure, "-")) for name in self.roles)
        self.figures.append(f"{figure}={'/'.join(values)}")

    def result(self, name):
        """Return the figures that a role has recorded at its end; empty if it has not got there."""
        path = self.folder / f"{name}.json"
        return json.loads(path.read_text()) if path.exists() else {}

    def weights(self, name):
        """Return the final weights of a role."""
        with np.load(self.folder / f"{name}.npz") as arrays:
            return dict(arrays)

    def output(self, name):
        """Return what a role has printed."""
        return (self.folder / f"{name}.log").read_text(errors="replace")

    def lines_of(self, file):
        """Return the lines that the roles have written to a shared file."""
        path = self.folder / file
        return path.read_text().splitlines() if path.exists() else []

    def tails(self):
        """Return the last lines of each role's output, under headings."""
        lines = []
        for name in self.processes:
            lines.append(f"--- output of {name}")
            lines += [line[:600] for line in self.output(name).splitlines()[-TAIL_LINES:]]
        return "\n".join(lines)

    def _environment(self, name):
        paths = [ROOT, *filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))]
        own = {
            "PYTHONPATH": os.pathsep.join(str(Path(path).resolve()) for path in paths),
            "GPU_SUITE_ROLE": name,
            "GPU_SUITE_NODES": " ".join(self.nodes),
            "GPU_SUITE_FOLDER": str(self.folder),
            "GPU_SUITE_DEADLINE": str(self._deadline),
        }
        return ENVIRONMENT | self.situation.environment | own

    def _kill(self, name, process):
        """Kill a process that still runs, and the one that it has launched."""
        if process.poll() is None:
            with suppress(FileNotFoundError, ProcessLookupError, ValueError):
                os.kill(int((self.folder / f"{name}.pid").read_text()), signal.SIGKILL)
            process.kill()
            process.wait()


def _spawn(command, log):
    with log.open("a") as file:
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file)


def _run_program(program, log):
    with log.open("a") as file:
        os.dup2(file.fileno(), sys.stdout.fileno())
        os.dup2(file.fileno(), sys.stderr.fileno())
    forked.run_script(program)
