"""Tells a mailbox's root from the bare folder that has its path while its share is away."""

# This file avoids pathlib, which hides the individual system calls and their errno.
# ruff: noqa: PTH116, PTH120

import os
import stat
from contextlib import suppress

from gradientmail.mailbox.filesystem.listing import path_of_key

WITNESSES = 16
"""Up to this many names in the root are remembered."""


class Presence:
    """What a mailbox knows of its root. Safe from any thread."""

    def __init__(self, root: str) -> None:
        """Note the file systems that the mount of ``root`` covers."""
        self._root = root
        self._witnesses: set[str] = set()
        """Names in the root below which the mailbox has seen objects."""
        self._real = folder = os.path.realpath(root)
        devices: list[int] = []
        with suppress(OSError):
            devices.append(os.stat(folder).st_dev)
            while folder != (folder := os.path.dirname(folder)):
                devices.append(os.stat(folder).st_dev)
        self._covered = frozenset(devices).difference(devices[:1])
        self.is_on_mount = bool(self._covered)

    def witness(self, key: str) -> None:
        """Note that the root holds an object with this key."""
        if len(self._witnesses) < WITNESSES:
            self._witnesses.add(key.partition("/")[0])

    def has(self, folder: str) -> bool:
        """Whether ``folder`` exists, and does not lie below a bare mount point."""
        try:
            status = os.stat(folder)
        except OSError:
            return False
        # If a new link leads to the covered disk, the user has moved the run there.
        unmoved = (self._real, self._root)
        if status.st_dev in self._covered and os.path.realpath(self._root) in unmoved:
            return False
        return stat.S_ISDIR(status.st_mode)

    def holds_objects(self) -> bool:
        """Whether the root still holds objects that the mailbox knows, or any if it knows none."""
        with suppress(FileNotFoundError, NotADirectoryError), os.scandir(self._root) as entries:
            known = [path_of_key(self._root, name) for name in tuple(self._witnesses)]
            holds = any(map(os.path.lexists, known)) if known else next(entries, None) is not None
            return holds and self.has(self._root)
        return False
