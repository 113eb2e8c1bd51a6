"""The private, temporary folder through which ``gradientmail run`` and its command talk.

It holds the command's flags, and an empty file ``PID.STAGE`` for each stage that a process has
reached. A process locks its files for as long as it lives, so a reused id is never taken for it.
"""

import os
import pickle
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, Self

VARIABLE = "GRADIENTMAIL_LAUNCH"
"""The environment variable that holds the path of the folder."""

type Stage = Literal[
    "started",  # Python has started
    "has-trainer",  # it has imported a trainer, or this package
    "stepping",  # an optimizer has made its first steps
    "alone",  # it has gone on stepping, in a process that has imported nothing that could join
    "joined",  # a session joins the run
    "catches-hangup",  # the script has its own handler for SIGHUP
    "finished",  # the training has ended
    "preempted",  # a signal has ended it
    "stopped",  # ``gradientmail stop`` has ended it
    "final",  # the node has ended in a way that another start would repeat, or undo
]


@dataclass(frozen=True)
class LaunchFolder:
    """The temporary folder that ``gradientmail run`` shares with the processes of its command.

    It passes the flags to them, and they record in it how far they have come.
    """

    path: Path

    @classmethod
    def inherited(cls) -> Self:
        """Return the folder of the ``gradientmail run`` that has started this process."""
        return cls(Path(os.environ[VARIABLE]))

    @classmethod
    def find(cls) -> Self | None:
        """Like ``inherited``, but None if no ``gradientmail run`` is waiting for this process."""
        path = os.environ.get(VARIABLE)
        return cls(Path(path)) if path and Path(path).is_dir() else None

    def write_arguments(self, arguments: dict[str, Any]) -> None:
        """Store the flags that were given, by the names of their arguments in Python."""
        (self.path / "arguments").write_bytes(pickle.dumps(arguments))

    def read_arguments(self) -> dict[str, Any]:
        """Return what ``write_arguments`` has stored."""
        stored = (self.path / "arguments").read_bytes()
        return pickle.loads(stored)  # noqa: S301 - only this user can write to the folder

    def write_failure(self, message: str) -> None:
        """Store the error of a job whose training the run lacks."""
        (self.path / f"{os.getpid()}.failure").write_text(message)

    def read_failure(self) -> str:
        """Return what a process has passed to ``write_failure``; empty if none has."""
        return max((path.read_text() for path in self.path.glob("*.failure")), default="")

    def note_trial(self, number: int, *, is_taken: bool) -> None:
        """Record whether the command's next processes have to leave out this trial of a sweep."""
        path = self.path / f"{number}.trial"
        if is_taken:
            path.touch()
        else:
            path.unlink(missing_ok=True)

    def read_trials(self) -> set[int]:
        """Return the trials that are taken."""
        return {int(path.stem) for path in self.path.glob("*.trial")}

    def mark(self, stage: Stage) -> None:
        """Record that this process has reached ``stage``."""
        import fcntl  # importing this module needs no POSIX

        descriptor = os.open(self.path / f"{os.getpid()}.{stage}", os.O_WRONLY | os.O_CREAT)
        fcntl.lockf(descriptor, fcntl.LOCK_EX)  # closing the file would release the lock

    def has_reached(self, stage: Stage) -> bool:
        """Whether any process, alive or not, has reached ``stage``."""
        return any(self.path.glob(f"*.{stage}"))

    def living(self, stage: Stage) -> set[int]:
        """Return the ids of the other processes that have reached ``stage`` and still live."""
        return {int(mark.stem) for mark in self.path.glob(f"*.{stage}") if _is_locked(mark)}


def note(stage: Stage) -> None:
    """Under ``gradientmail run``, record that this process has reached ``stage``."""
    if folder := LaunchFolder.find():
        with suppress(OSError):  # the disk may be full
            folder.mark(stage)


def _is_locked(mark: Path) -> bool:
    import fcntl

    with mark.open("rb") as file:
        try:
            fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except (BlockingIOError, PermissionError):  # POSIX allows either
            return True
    return False
