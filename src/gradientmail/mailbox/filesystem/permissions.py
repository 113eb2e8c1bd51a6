"""Gives new files and folders the mode and the group of the mailbox's root.

A group may share a root with mode 2770. With the usual umask, other users' nodes could not write
into the folders that one user's node creates there.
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
"""A folder with these bits is meant for its whole group."""
PAUSES_SECONDS = (0.01, 0.04, 0.15, 0.8, 1.0, 1.0)
"""Seconds between tries in a folder that is about to be shared. A mount may cache its mode."""


@dataclass(frozen=True, slots=True)
class Sharing:
    """The permission bits that new files and folders get at least, and their group."""

    mode: int
    group: int

    @classmethod
    def of(cls, folder: str, bits: int = 0o777) -> Self:
        """The group of ``folder``, and those of ``bits`` that it has."""
        status = os.stat(folder)
        return cls(status.st_mode & bits, status.st_gid)

    def apply(self, made: str | int) -> None:
        """Change a new folder or an open new file, unless its mount has fixed modes and owners.

        If it cannot have the group, its own group gets only the rights of all users.
        """
        mode = self.mode
        others_as_group = (mode & stat.S_IRWXO) << 3
        public = mode & (stat.S_IRWXU | others_as_group | stat.S_IRWXO)
        with suppress(OSError):
            status = os.stat(made)
            if mode != public and status.st_gid != self.group:
                try:
                    os.chown(made, -1, self.group)
                except PermissionError:
                    mode = public
            applicable = 0o777 if stat.S_ISDIR(status.st_mode) else 0o666
            missing = mode & applicable & ~status.st_mode
            if missing:
                os.chmod(made, stat.S_IMODE(status.st_mode) | missing)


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
    sharing = Sharing.of(parent, stat.S_IRWXG) if _has_bits(parent, GROUP_FOLDER_BITS) else None
    make_folder(root, sharing)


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
    if _has_bits(root, stat.S_IWGRP):
        return True
    return any(_has_bits(parent, GROUP_FOLDER_BITS) for parent in Path(root).parents)


def _has_bits(folder: str | Path, bits: int) -> bool:
    with suppress(OSError):
        return os.stat(folder).st_mode & bits == bits
    return False
