"""Real processes that start at once, because they are forked from one that has imported PyTorch.

A test of imports, or of the interpreter's exit, needs a new interpreter: it uses ``subprocess``.
"""

import multiprocessing
import os
import runpy
import signal
import sys
import tempfile
import threading
import time
import warnings
from contextlib import chdir, suppress
from itertools import pairwise
from multiprocessing import forkserver
from pathlib import Path
from unittest.mock import patch

PATIENCE = 240.0
"""Seconds after which a process counts as hanging."""

CONTEXT = multiprocessing.get_context("forkserver")
CONTEXT.set_forkserver_preload(["tests.preloaded"])


class Forked:
    """Runs ``work(*arguments)`` with the test's environment variables and current folder.

    The end of the ``with`` block kills the process. After a failure it also prints its output.

    A ``parent`` has a fork server of its own for ``multiprocessing``, with PyTorch imported. Its
    children are killed with it.
    """

    def __init__(self, work, *arguments, parent=False):
        with chdir(Path(__file__).parents[1]):  # where the server finds tests.preloaded
            forkserver.ensure_running()
        self._folder = tempfile.TemporaryDirectory()
        self._files = [Path(self._folder.name, name) for name in ("stdout", "stderr")]
        for file in self._files:
            file.touch()
        self._process = CONTEXT.Process(
            target=_main, args=(self._files, dict(os.environ), work, arguments, parent)
        )
        self._process.start()
        self.pid = self._process.pid
        self._arguments = arguments
        self._parent = parent

    def __enter__(self):
        return self

    def __exit__(self, kind, *_):
        self.kill()
        if self._parent:
            with suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)
        if kind is not None:
            print(f"--- {self._arguments}", self.stdout[-3000:], self.stderr[-3000:], sep="\n")
        self._folder.cleanup()

    @property
    def stdout(self):
        return self._files[0].read_text("utf-8", "replace")

    @property
    def stderr(self):
        return self._files[1].read_text("utf-8", "replace")

    def poll(self):
        """The exit status, or ``None`` while the process runs."""
        return self._process.exitcode

    def wait(self, seconds=PATIENCE):
        """The exit status, once the process has ended."""
        self._process.join(seconds)
        assert self.poll() is not None, "the process hangs"
        return self.poll()

    def until(self, find):
        """Poll until ``find()`` is true, and return that value. The process must not end before."""
        deadline = time.monotonic() + PATIENCE
        while True:
            status = self.poll()
            if found := find():
                return found
            assert status is None, f"the process ended with {status}"
            assert time.monotonic() < deadline, "it never happened"
            time.sleep(0.02)

    def send_signal(self, number):
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def kill(self):
        """Send SIGKILL; the exit status."""
        self.send_signal(signal.SIGKILL)
        return self.wait()


def script(path, *arguments, parent=False):
    """Like ``python path arguments``."""
    return Forked(run_script, str(path), *map(str, arguments), parent=parent)


def output_of(code):
    """Like ``python -W error -c code``, which must succeed. Returns what it printed."""
    with Forked(_run_code, code) as process:
        assert process.wait() == 0
        return process.stdout


def _run_code(code):
    warnings.simplefilter("error")
    exec(code, {"__name__": "__main__"})


def run_script(path, *arguments):
    sys.argv = [path, *arguments]
    sys.path.insert(0, str(Path(path).parent))
    runpy.run_path(path, run_name="__main__")


def _main(files, environment, work, arguments, parent):
    os.environ.clear()
    os.environ.update(environment)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for stream, file in zip((sys.stdout, sys.stderr), files, strict=True):
        with file.open("ab") as target:
            os.dup2(target.fileno(), stream.fileno())
    if threads := os.environ.get("OMP_NUM_THREADS"):  # PyTorch read it at its import
        import torch

        torch.set_num_threads(int(threads))
        # After a fork PyTorch rebuilds its thread pool, and aborts if two threads do so at once.
        os.register_at_fork(after_in_child=lambda: torch.set_num_threads(int(threads)))
    if parent:
        os.setpgid(0, 0)
        with patch("multiprocessing.util.spawnv_passfds", _fork_instead):
            forkserver.ensure_running()
    threading.Thread(target=_die_with_the_tests, daemon=True).start()
    work(*arguments)


def _fork_instead(_python, command, passed):
    """Run the code of a ``python -c`` command in a fork, with only the ``passed`` files open."""
    if pid := os.fork():
        return pid
    try:
        passed = [*passed, sys.stdin.fileno()]
        for low, high in pairwise([2, *sorted(passed), os.sysconf("SC_OPEN_MAX")]):
            os.closerange(low + 1, high)
        exec(command[command.index("-c") + 1], {})
    finally:
        os._exit(0)


def _die_with_the_tests():
    multiprocessing.parent_process().join()
    os._exit(1)
