"""Tells for certain that a node's process has been killed, if it ran on this machine.

A node locks a file in the temporary folder, and deletes it when it leaves. The system releases the
lock of a process that dies, but leaves its file.
"""

import hashlib
import os
import tempfile
from collections.abc import Generator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

_own_tokens = set[tuple[int, str]]()
"""The tokens that this process has marked, each with its process id."""


@contextmanager
def marked_alive(token: str) -> Generator[None]:
    """Mark the process with this lease token as alive, if the temporary folder allows it."""
    import fcntl

    _own_tokens.add((os.getpid(), token))
    with ExitStack() as stack:
        with suppress(OSError):
            path = _path(token)
            file = stack.enter_context(path.open("xb"))
            stack.callback(_remove, path, os.getpid())
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield


def was_killed(token: str) -> bool:
    """Whether the process with this lease token ran on this machine, and has died unannounced."""
    import fcntl

    with suppress(OSError), _path(token).open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        return True
    return False


def is_other_live_process(token: str) -> bool:
    """Whether another process of this machine holds a lease with this token."""
    is_own = (os.getpid(), token) in _own_tokens
    return not is_own and _path(token).exists() and not was_killed(token)


def _path(token: str) -> Path:
    name = hashlib.sha256(token.encode(errors="replace")).hexdigest()[:16]
    return Path(tempfile.gettempdir(), f".gradientmail-alive-{name}")


def _remove(path: Path, owner: int) -> None:
    if os.getpid() == owner:  # not in a forked child
        with suppress(OSError):
            path.unlink()
