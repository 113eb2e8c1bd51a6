"""Runs the user's command, passes signals on, and waits until its trainers have left the run.

The command stays in this process group, so the terminal treats it as if the shell had started it.
"""

import asyncio
import fcntl
import math
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Generator, Iterable, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from gradientmail.errors import GradientMailError, TrainingIncomplete
from gradientmail.events.terminal import write_line
from gradientmail.features.departures.causes import STOPPED_STATUS
from gradientmail.integrations.launch import VARIABLE
from gradientmail.integrations.launch.folder import LaunchFolder
from gradientmail.integrations.launch.watchdog import watched

POLL_SECONDS = 0.1
STARTUP = Path(__file__).with_name("startup")
LOADING_SECONDS = 300.0
"""Only PyTorch's steps can be seen. Any other command gets this long to load before a warning."""
WAYS_IN = (
    "It must train with the trainer of transformers, TRL, Lightning or mlx-lm, and keep PYTHONPATH "
    "and the rest of its environment. Otherwise start it without gradientmail run, and give its "
    "loop a gradientmail.Session, or Keras's fit a GradientMailCallback"
)
NO_TRAINER = f"the command has ended, but no trainer has joined the run. {WAYS_IN}"
TRAINS_ALONE = (
    f"the command trains alone: it takes optimizer steps, but no trainer has joined. {WAYS_IN}"
)
MAY_TRAIN_ALONE = (
    "no trainer has joined the run yet. Unless the command is still loading, it trains alone. "
    f"{WAYS_IN}"
)


async def supervise(command: Sequence[str], callback_arguments: dict[str, Any]) -> int:
    """Run ``command``, and return its exit status as a shell would.

    Raises ``GradientMailError`` if the command succeeds without a trainer that has joined, and
    ``TrainingIncomplete`` if the run lacks much of its training.
    """
    with _temporary_folder() as folder, watched(folder):
        folder.write_arguments(callback_arguments)
        status = await _Command(command, folder).wait()
        if failure := folder.read_failure():
            raise TrainingIncomplete(failure)
        if folder.has_reached("stopped"):  # a launcher exits with 1, whatever its workers do
            return STOPPED_STATUS
        if status == 0 and not folder.has_reached("joined"):
            raise GradientMailError(NO_TRAINER)
        return status


@contextmanager
def _temporary_folder() -> Generator[LaunchFolder]:
    with tempfile.TemporaryDirectory(prefix="gradientmail-", ignore_cleanup_errors=True) as path:
        descriptor = os.open(path, os.O_RDONLY)
        try:
            with suppress(OSError):  # systemd deletes old temporary files, unless under this lock
                fcntl.flock(descriptor, fcntl.LOCK_SH)
            yield LaunchFolder(Path(path))
        finally:
            os.close(descriptor)


class _Command:
    """The user's command as a subprocess: passes signals to it, and waits for all its trainers."""

    def __init__(self, command: Sequence[str], folder: LaunchFolder) -> None:
        self._folder = folder
        self._stop_signal = 0
        self._signalled = set[int]()
        self._awaits_trainer = True
        self._loaded_by = time.monotonic() + LOADING_SECONDS
        self._catch_signals()
        # Descriptors stay open for arguments such as the shell's <(...).
        self._process = subprocess.Popen(command, env=_environment(folder), close_fds=False)  # noqa: S603

    def _catch_signals(self) -> None:
        reactions = {
            signal.SIGTERM: self._request_stop,
            signal.SIGHUP: self._hang_up,
            signal.SIGINT: self._forward_unless_typed,
            signal.SIGQUIT: self._forward_unless_typed,
            signal.SIGUSR1: self._forward,
            signal.SIGUSR2: self._forward,
        }
        for number, react in reactions.items():
            if signal.getsignal(number) != signal.SIG_IGN:  # as SIGHUP is under nohup
                asyncio.get_running_loop().add_signal_handler(number, react, number)

    def _request_stop(self, number: int) -> None:
        self._stop_signal = self._stop_signal or number

    def _hang_up(self, number: int) -> None:
        """A script may give this signal a meaning of its own, such as to requeue its job."""
        if self._folder.living("catches-hangup"):
            self._forward(number)
        else:
            self._request_stop(number)

    def _forward(self, number: int) -> None:
        """Signal the command, or else the trainers that have outlived it."""
        if self._process.returncode is None:
            self._process.send_signal(number)
        else:
            _send(number, self._folder.living("joined"))

    def _forward_unless_typed(self, number: int) -> None:
        """A terminal sends Ctrl-C to the command too. A second one would break off its cleanup."""
        has_ended = self._process.returncode is not None  # torchrun's ranks have no terminal
        if has_ended or not _is_in_foreground():
            self._forward(number)

    async def wait(self) -> int:
        """Wait for the command and for its trainers, which may outlive their launcher."""
        while self._process.poll() is None or self._folder.living("joined"):
            await asyncio.sleep(POLL_SECONDS)
            if os.getpid() == 1:
                self._reap_orphans()
            if self._stop_signal:
                self._stop_next_processes()
            elif self._awaits_trainer:
                self._warn_if_alone()
        if self._stop_signal:
            self._stop_next_processes()
            return 128 + self._stop_signal
        status = self._process.wait()
        return status if status >= 0 else 128 - status

    def _reap_orphans(self) -> None:
        """A container's first process inherits all orphans, which stay zombies until it waits."""
        with suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG)) != (0, 0):
                process_id, status = ended
                if process_id == self._process.pid and self._process.returncode is None:
                    self._process.returncode = os.waitstatus_to_exitcode(status)

    def _warn_if_alone(self) -> None:
        """The command is not stopped: its steps may only prepare the model for a trainer."""
        is_stepping = self._folder.has_reached("stepping")  # first, since a trainer joins before
        if self._folder.has_reached("joined"):
            self._awaits_trainer = False
        elif is_stepping:
            self._awaits_trainer = False
            write_line(TRAINS_ALONE)
        elif time.monotonic() > self._loaded_by:
            self._loaded_by = math.inf
            write_line(MAY_TRAIN_ALONE)

    def _stop_next_processes(self) -> None:
        """Signal the trainers first, and all other processes once the trainers have left the run.

        Launchers cannot be left to do that: some die without passing the signal on, and others
        kill a trainer that is still uploading.
        """
        preempted = self._folder.living("preempted")
        training = self._folder.living("joined") - preempted
        if training:
            self._signal_once(training)
            return
        if self._process.poll() is None:
            self._signal_once({self._process.pid} - preempted)
        self._signal_once(self._folder.living("started") - preempted)

    def _signal_once(self, process_ids: set[int]) -> None:
        _send(self._stop_signal, process_ids - self._signalled)
        self._signalled |= process_ids


def _send(number: int, process_ids: Iterable[int]) -> None:
    for process_id in process_ids:
        with suppress(ProcessLookupError):
            os.kill(process_id, number)


def _environment(folder: LaunchFolder) -> dict[str, str]:
    python_path = str(STARTUP)
    if os.environ.get("PYTHONPATH"):
        python_path += os.pathsep + os.environ["PYTHONPATH"]
    return {**os.environ, "PYTHONPATH": python_path, VARIABLE: str(folder.path)}


def _is_in_foreground() -> bool:
    try:
        with Path(os.ctermid()).open("rb", buffering=0) as terminal:
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except OSError:  # the process has no terminal
        return False
