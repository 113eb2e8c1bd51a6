"""Runs the user's command, passes signals on, and waits until its trainers have left the run.

The command stays in this process group, so the terminal treats it as if the shell had started it.
"""

import asyncio
import fcntl
import itertools
import math
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Awaitable, Callable, Generator, Iterable, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from gradientmail.errors import GradientMailError, TrainingIncomplete
from gradientmail.events.terminal import write_line
from gradientmail.features.departures.causes import SIGNAL_STATUS, STOPPED_STATUS
from gradientmail.integrations.launch.watchdog import watched
from gradientmail.session.launch import as_variables
from gradientmail.utils.launch_folder import VARIABLE, LaunchFolder

POLL_SECONDS = 0.1
STARTUP = Path(__file__).with_name("startup")
LOADING_SECONDS = 50.0
"""Only PyTorch's steps can be seen. Any other command gets this long to load before a warning."""
TRAINER_LOADING_SECONDS = 300.0
"""A command that has imported a trainer gets this long, since it is probably loading its model."""
ALONE_SECONDS = 30.0
"""Optimizer steps may prepare a model for a trainer. After this long, they are a training."""
KILL_SECONDS = 30.0
"""A command that is ended for training alone has this long after SIGTERM."""
FIRST_PAUSE_SECONDS = 5.0
"""The wait before the first retry. Each later one is twice as long, up to the next value."""
LONGEST_PAUSE_SECONDS = 60.0
ENDED_ON_PURPOSE = {0, STOPPED_STATUS} | {
    SIGNAL_STATUS + number for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT)
}
WAYS_IN = (
    "It must open a gradientmail.Session, or train with a GradientMailCallback or the trainer of "
    "transformers, TRL, Lightning or mlx-lm, and keep PYTHONPATH and the rest of its environment"
)
NO_TRAINER = f"the command has ended, but no trainer has joined the run. {WAYS_IN}"
TRAINS_ALONE = (
    f"the command trains alone: it takes optimizer steps, but no trainer has joined. {WAYS_IN}"
)
ENDED_ALONE = (
    "the command was ended, because it has trained alone without importing a trainer. "
    f"{WAYS_IN}. If its steps only prepare a later trainer's, pass --allow-alone"
)
MAY_TRAIN_ALONE = (
    "no trainer has joined the run yet. Unless the command is still loading, it trains alone. "
    f"{WAYS_IN}"
)


async def supervise(
    command: Sequence[str],
    flags: dict[str, Any],
    *,
    allow_alone: bool,
    retries: int,
    was_stopped: Callable[[], Awaitable[bool]],
) -> int:
    """Run ``command``, again after a failure, and return its last exit status as a shell would.

    ``was_stopped`` tells whether ``gradientmail stop`` has stopped the run without this node.
    Raises ``GradientMailError`` if the command succeeds without a node that has joined, or is
    ended for training alone, and ``TrainingIncomplete`` if the run lacks much of its training.
    """
    seconds = FIRST_PAUSE_SECONDS
    for retry in itertools.count(1):
        with _temporary_folder() as folder, watched(folder):
            folder.write_arguments(flags)
            running = _Command(command, folder, math.inf if allow_alone else ALONE_SECONDS)
            status = await running.wait()
            if retry > retries or not running.may_be_mended(status):
                return running.verdict(status)
            failure = folder.read_failure() or f"the command has failed with status {status}"
        write_line(f"{failure}. It starts again in {seconds:g} s: retry {retry} of {retries}")
        await running.pause(seconds)
        if not running.interruption and await was_stopped():
            write_line("the run has been stopped meanwhile, so the command does not start again")
            return STOPPED_STATUS
        if running.interruption:
            return SIGNAL_STATUS + running.interruption
        seconds = min(2 * seconds, LONGEST_PAUSE_SECONDS)
    raise AssertionError("the last attempt returns")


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

    def __init__(self, command: Sequence[str], folder: LaunchFolder, alone_seconds: float) -> None:
        """The command is ended once it has trained alone for ``alone_seconds``."""
        self._folder = folder
        self._stop_signal = 0
        self.interruption = 0
        """The signal by which the user or a scheduler has asked this process to end, if any."""
        self._signalled = set[int]()
        self._awaits_trainer = True
        self._began = time.monotonic()
        self._warnings = set[str]()
        self._was_alone = False
        """Whether the command is ended for training alone."""
        self._kill_at = math.inf
        self._catch_signals()
        environment = _environment(folder) | {"GRADIENTMAIL_ALONE": str(alone_seconds)}
        # Descriptors stay open for arguments such as the shell's <(...).
        self._process = subprocess.Popen(command, env=environment, close_fds=False)  # noqa: S603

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
        self.interruption = number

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
        self.interruption = number
        has_ended = self._process.returncode is not None  # torchrun's ranks have no terminal
        if has_ended or not _is_in_foreground():
            self._forward(number)

    async def wait(self) -> int:
        """Wait for the command and for its trainers, which may outlive their launcher."""
        while self._process.poll() is None or self._trainers():
            await asyncio.sleep(POLL_SECONDS)
            if time.monotonic() > self._kill_at:
                self._kill_at = math.inf
                self._stop_signal = signal.SIGKILL
                self._signalled.clear()
            if os.getpid() == 1:
                self._reap_orphans()
            if self._stop_signal:
                self._stop_next_processes()
            elif self._awaits_trainer:
                self._look_for_trainer()
        if self._stop_signal:
            self._stop_next_processes()
            return 128 + self._stop_signal
        status = self._process.wait()
        return status if status >= 0 else 128 - status

    def may_be_mended(self, status: int) -> bool:
        """Whether the command has failed, and neither a refusal nor a stop is the reason."""
        folder = self._folder
        if self.interruption or folder.has_reached("final") or folder.has_reached("stopped"):
            return False
        return status not in ENDED_ON_PURPOSE or (status == 0 and bool(folder.read_failure()))

    async def pause(self, seconds: float) -> None:
        """Wait after the command's end, but only until an ``interruption``."""
        end = time.monotonic() + seconds
        while time.monotonic() < end and not self.interruption:  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)

    def verdict(self, status: int) -> int:
        """Return the exit status for a command that has ended with ``status``, or raise."""
        if self._was_alone:
            raise GradientMailError(ENDED_ALONE)
        if failure := self._folder.read_failure():
            raise TrainingIncomplete(failure)
        if self._folder.has_reached("stopped"):  # a launcher exits with 1, whatever its workers do
            return STOPPED_STATUS
        if status == 0 and not self._folder.has_reached("joined"):
            raise GradientMailError(NO_TRAINER)
        return status

    def _trainers(self) -> set[int]:
        return self._folder.living("alone" if self._was_alone else "joined")

    def _reap_orphans(self) -> None:
        """A container's first process inherits all orphans, which stay zombies until it waits."""
        with suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG)) != (0, 0):
                process_id, status = ended
                if process_id == self._process.pid and self._process.returncode is None:
                    self._process.returncode = os.waitstatus_to_exitcode(status)

    def _look_for_trainer(self) -> None:
        """End a command that trains alone, and warn of one that may."""
        folder = self._folder
        is_alone = folder.has_reached("alone")  # first, since a trainer joins before its steps
        is_stepping = folder.has_reached("stepping")
        loading = TRAINER_LOADING_SECONDS if folder.has_reached("has-trainer") else LOADING_SECONDS
        if folder.has_reached("joined"):
            self._awaits_trainer = False
        elif is_alone:
            self._was_alone = True
            self._kill_at = time.monotonic() + KILL_SECONDS
            self._request_stop(signal.SIGTERM)
        elif is_stepping:
            self._warn_once(TRAINS_ALONE)
        elif time.monotonic() > self._began + loading:
            self._warn_once(MAY_TRAIN_ALONE)

    def _warn_once(self, warning: str) -> None:
        if warning not in self._warnings:
            self._warnings.add(warning)
            write_line(warning)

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
    variables = as_variables(folder.read_arguments())
    return {**os.environ, **variables, "PYTHONPATH": python_path, VARIABLE: str(folder.path)}


def _is_in_foreground() -> bool:
    try:
        with Path(os.ctermid()).open("rb", buffering=0) as terminal:
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except OSError:  # the process has no terminal
        return False
