"""Opens new files and folders to the group of the mailbox's root, if that is set up for sharing.

A group may share a root with mode 2770. With the usual umask, other users' nodes could not write
into the folders that one user's node creates there. In any other root, the umask alone decides.
"""

import errno
import os
import stat
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Self

GROUP_FOLDER_BITS = stat.S_ISGID | stat.S_IWGRP
PAUSES_SECONDS = (0.01, 0.04, 0.15, 0.8, 1.0, 1.0)
"""Seconds between tries in a folder that is about to be shared. A mount may cache its mode."""


@dataclass(frozen=True, slots=True)
class Sharing:
    """The permission bits that new files and folders get at least, and their group."""

    mode: int
    group: int

    @classmethod
    def of(cls, folder: str) -> Self:
        """The rights of the group of ``folder``; none unless it is meant for its whole group."""
        status = os.stat(folder)
        mode = status.st_mode & (stat.S_ISGID | stat.S_IRWXG)
        return cls(mode if is_for_group(mode) else 0, status.st_gid)

    def apply(self, made: str | int) -> None:
        """Change a new folder or an open new file, unless it cannot have the group or the mode."""
        with suppress(OSError):
            status = os.stat(made)
            applicable = 0o2777 if stat.S_ISDIR(status.st_mode) else 0o666
            mode = self.mode & applicable
            if mode and self.group not in (-1, status.st_gid):
                os.chown(made, -1, self.group)
            if mode & ~status.st_mode:
                os.chmod(made, stat.S_IMODE(status.st_mode) | mode)


def is_for_group(mode: int) -> bool:
    """Whether a folder with this mode was set up for its group to share."""
    return mode & GROUP_FOLDER_BITS == GROUP_FOLDER_BITS


def make_folder(folder: str, sharing: Sharing | None) -> bool:
    """Make ``folder`` and apply ``sharing``; return False if the name is taken."""
    try:
        os.mkdir(folder)
    except OSError as error:
        if error.errno == errno.EEXIST or os.path.isdir(folder):  # sshfs says EPERM
            return False
        raise
    if sharing:
        sharing.apply(folder)
    return True


def make_root(root: str) -> None:
    """Make ``root`` and its missing parents. In a group's folder, they get the group's rights."""
    parent = os.path.dirname(root)
    if not os.path.isdir(parent):
        make_root(parent)
    make_folder(root, Sharing.of(parent))


def once_shared[*A, T](root: str, work: Callable[[*A], T], *arguments: *A) -> T:
    """Call ``work``. If it is denied in a shared ``root``, repeat it for a few seconds.

    Another user's node may be between making a folder and sharing it. If that folder stays closed
    and empty, its maker has died, and it is removed.
    """
    denied = Path(root)
    for pause in PAUSES_SECONDS:
        try:
            return work(*arguments)
        except PermissionError as error:
            if error.errno != errno.EACCES or not _is_shared(root):
                raise
            denied = Path(error.filename or root)
        time.sleep(pause)
    for folder in (denied, *denied.parents):
        if Path(root) in folder.parents and not os.access(folder, os.W_OK, effective_ids=True):
            with suppress(OSError):
                os.rmdir(folder)
    return work(*arguments)


def _is_shared(root: str) -> bool:
    for folder in (root, *Path(root).parents):
        with suppress(OSError):
            if is_for_group(os.stat(folder).st_mode):
                return True
    return False
