"""Tells a mailbox's root from the bare folder that has its path while its share is away."""

# This file avoids pathlib, which hides the individual system calls and their errno.
# ruff: noqa: PTH116

import os
import stat
from contextlib import suppress
from pathlib import Path

from gradientmail.mailbox.filesystem.listing import path_of_key

WITNESSES = 16
"""Up to this many names in the root are remembered."""


class Presence:
    """What a mailbox knows of its root. Safe from any thread."""

    def __init__(self, root: str) -> None:
        """Note where the mount of ``root`` begins."""
        self._root = root
        self._witnesses: set[str] = set()
        """Names in the root below which the mailbox has seen objects."""
        self._real = os.path.realpath(root)
        self.outside: str | None = None
        """The folder that holds the mount point; None if the root lies on the system's disk."""
        self._mount_point = self._real
        with suppress(OSError):
            device = os.stat(root).st_dev
            for above in Path(self._real).parents:
                if above.stat().st_dev != device:
                    self.outside = str(above)
                    break
                self._mount_point = str(above)

    def is_unmounted(self) -> bool:
        """Whether the root lay on a mount that is away now."""
        return self.outside is not None and not self.has(self._mount_point)

    def relinked(self) -> str:
        """If a link now leads to another existing folder, say so with advice; else empty."""
        now = os.path.realpath(self._root)
        if now == self._real or not (Path(now).is_dir() and Path(self._real).is_dir()):
            return ""
        return (
            f"the mailbox folder {self._root} led to {self._real}, and now leads to {now}: change "
            "the link back, and the run goes on. Or start the node again with the real path"
        )

    def witness(self, key: str) -> None:
        """Note that the root holds an object with this key."""
        if len(self._witnesses) < WITNESSES:
            self._witnesses.add(key.partition("/")[0])

    def has(self, folder: str) -> bool:
        """Whether ``folder`` exists, and does not lie below a bare mount point."""
        try:
            status = os.stat(folder)
            is_bare = self.outside is not None and os.stat(self.outside).st_dev == status.st_dev
        except OSError:
            return False
        # If a new link leads to the outer disk, the user has moved the run there.
        if is_bare and os.path.realpath(self._root) in (self._real, self._root):
            return False
        return stat.S_ISDIR(status.st_mode)

    def holds_objects(self) -> bool:
        """Whether the root still holds objects that the mailbox knows, or any if it knows none."""
        with suppress(FileNotFoundError, NotADirectoryError), os.scandir(self._root) as entries:
            known = [path_of_key(self._root, name) for name in tuple(self._witnesses)]
            holds = any(map(os.path.lexists, known)) if known else next(entries, None) is not None
            return holds and self.has(self._root)
        return False
