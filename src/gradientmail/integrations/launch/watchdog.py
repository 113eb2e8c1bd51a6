"""A process that kills the command of ``gradientmail run`` if that is killed itself.

Nothing can pass SIGKILL on, and some schedulers send it only to the process that they have started.
The trainer would then keep its GPU. The watchdog waits for the end of a pipe, which the system
closes when ``gradientmail run`` dies.
"""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path

from gradientmail.utils.launch_folder import VARIABLE, LaunchFolder


@contextmanager
def watched(folder: LaunchFolder) -> Generator[None]:
    """If this process dies during the block, kill all processes that have inherited ``folder``."""
    with subprocess.Popen(  # noqa: S603
        [sys.executable, "-P", "-m", __name__, folder.path],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,  # out of reach of the terminal's signals
    ) as watchdog:
        try:
            yield
        finally:
            watchdog.kill()


def _watch(folder: LaunchFolder) -> None:
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)  # a scheduler may signal every process of its job
    sys.stdin.read()
    killed = set[int]()
    while found := _processes_of(folder) - killed:  # one may have started another meanwhile
        for process_id in found:
            with suppress(OSError):
                os.kill(process_id, signal.SIGKILL)
        killed |= found
    shutil.rmtree(folder.path, ignore_errors=True)


def _processes_of(folder: LaunchFolder) -> set[int]:
    """Return the command's Python processes and, on Linux, all others too."""
    found = folder.living("started")
    variable = os.fsencode(f"{VARIABLE}={folder.path}")
    for environment in Path("/proc").glob("[0-9]*/environ"):
        with suppress(OSError):
            if variable in environment.read_bytes().split(b"\0"):
                found.add(int(environment.parent.name))
    return found


if __name__ == "__main__":
    _watch(LaunchFolder(Path(sys.argv[1])))
