"""Detects that a mailbox's network share is unmounted, although a folder remains at its path."""

import os
import stat
from contextlib import suppress
from pathlib import Path

from gradientmail.mailbox.filesystem.listing import path_of_key

WITNESSES = 16
"""Up to this many names in the root are remembered."""


class Presence:
    """Checks that a mailbox's root folder is still mounted, and still holds its objects.

    It remembers the mount point and a few names in the root. Thread-safe.
    """

    def __init__(self, root: str) -> None:
        """Note where the mount of ``root`` begins."""
        self._root = root
        self._witnesses: set[str] = set()
        self.mount_point: Path | None = None
        """The top folder of the root's mount; None if the root lies on the system's disk."""
        with suppress(OSError):
            real = Path(root).resolve()
            device = os.stat(root).st_dev
            for folder in (real, *real.parents):
                if os.stat(folder.parent).st_dev != device:
                    self.mount_point = folder
                    break

    def witness(self, key: str) -> None:
        """Note that the root holds an object with this key."""
        if len(self._witnesses) < WITNESSES:
            self._witnesses.add(key.partition("/")[0])

    def has(self, folder: str | Path) -> bool:
        """Whether ``folder`` exists, and does not lie below a bare mount point."""
        with suppress(OSError):
            status = os.stat(folder)
            top = self.mount_point
            is_bare = top is not None and os.stat(top.parent).st_dev == status.st_dev
            return stat.S_ISDIR(status.st_mode) and not is_bare
        return False

    def is_unmounted(self) -> bool:
        """Whether the root lay on a mount that is away now."""
        return self.mount_point is not None and not self.has(self.mount_point)

    def holds_objects(self) -> bool:
        """Whether the root still holds objects that the mailbox knows, or any if it knows none."""
        if not self.has(self._root):
            return False
        known = [path_of_key(self._root, name) for name in tuple(self._witnesses)]
        return any(map(os.path.lexists, known)) if known else bool(os.listdir(self._root))
