"""Writes new objects to temporary files, and removes the files that dead writers left behind.

The files are in ``.tmp`` under the mailbox's root. Their names, ``{host}-{pid}-{random}``, show
whether the writer is still running. Files with other names are never removed: the folder that a
user names may have a ``.tmp`` of its own.
"""

# This file avoids pathlib, which hides the individual system calls and their errno.
# ruff: noqa: PTH116, PTH118

import errno
import hashlib
import os
import re
import secrets
import socket
import threading
import time
from contextlib import suppress
from pathlib import Path

from gradientmail.mailbox.base import RESERVED, Abandoned
from gradientmail.mailbox.filesystem.os_errors import NO_FOLDER_FLUSH
from gradientmail.mailbox.filesystem.permissions import Sharing, access_of, is_glusterfs, sharing_of
from gradientmail.mailbox.filesystem.placing import discard
from gradientmail.runtime.mounts import mount_of

OLD_SECONDS = 86_400.0
"""The age in seconds at which a file counts as abandoned, whichever host wrote it."""

CHUNK_BYTES = 8 * 2**20
"""A write checks for cancellation each time it has written this many bytes."""

TURN = "turn-"
"""The name prefix of the folders that ``placing.rename_once`` uses as ``turn``."""

OWN_NAME = re.compile(r"[\w.]*-\d+-[0-9a-f]{16}(\.[dl]|\W)*", re.ASCII)
"""Matches the names of ``Staging.new_path``, with the endings that ``placing`` adds."""

BOOT_ID = "/proc/sys/kernel/random/boot_id"
"""The file in which Linux shows a random id of the running kernel."""

NO_LINKS = "no-links"
"""The name of an empty folder that marks a mailbox to which some writer cannot make hard links."""


class Staging:
    """The folder of writes in progress below ``root``."""

    def __init__(self, root: str) -> None:
        """Compute the folder's path without creating it."""
        self.folder = os.path.join(root, RESERVED)
        self.no_links = os.path.join(self.folder, NO_LINKS)
        self._host = _host()
        self.sharing = Sharing()
        self._root, self._access = root, (0, 0)
        self._flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        self._checks_size = False

    def guard_writes(self) -> None:
        """Adapt to mounts that report a delayed write's error only once.

        A child that is forked meanwhile may get that error when it closes the file. ``O_SYNC``
        prevents the delay on GlusterFS, but not on sshfs.
        """
        if is_glusterfs(self._root):
            self._flags |= os.O_SYNC
        self._checks_size = mount_of(Path(self._root))[0] == "fuse.sshfs"

    def measure_sharing(self, probe: str) -> None:
        """Set ``sharing`` by a trial at the unused path ``probe``, unless that is refused."""
        access = access_of(self._root)
        if (sharing := sharing_of(self._root, probe)) is not None:
            self.sharing, self._access = sharing, access

    def new_path(self) -> str:
        """An unused path in the folder, named for this process."""
        return os.path.join(self.folder, f"{self._host}-{os.getpid()}-{secrets.token_hex(8)}")

    def turn_path(self, key: str) -> str:
        """The ``turn`` folder of ``placing.rename_once`` for ``key``; the same on every machine."""
        return os.path.join(self.folder, TURN + hashlib.sha256(key.encode()).hexdigest())

    def write(self, data: memoryview, abandoned: threading.Event) -> str:
        """Write ``data`` to a new file in the folder, flush it to disk, and return its path.

        If this raises, no file remains. If ``abandoned`` is set before the last byte is written, it
        raises ``Abandoned``, since a cancelled caller may already be overwriting ``data``.
        """
        if access_of(self._root) != self._access:  # the run may be shared while it is open
            self.measure_sharing(self.new_path())
        path = self.new_path()
        descriptor = os.open(path, self._flags, 0o666)
        try:
            try:
                self.sharing.apply(descriptor)
                _write(descriptor, data, abandoned)
                flush(descriptor)
                if self._checks_size and os.fstat(descriptor).st_size < data.nbytes:
                    raise OSError(errno.EIO, os.strerror(errno.EIO), path)
            finally:
                os.close(descriptor)  # NFS reports a full disk here
        except BaseException:
            discard(os.unlink, path)
            raise
        return path

    def clean(self) -> None:
        """Remove files whose writer on this host has died, and old files of any host."""
        with suppress(OSError), os.scandir(self.folder) as entries:
            for entry in entries:
                dead = self._is_dead(entry)
                is_turn = re.fullmatch(TURN + "[0-9a-f]{64}", entry.name)
                if entry.is_dir(follow_symlinks=False) and (dead or is_turn):
                    self._clean_folder(entry.path)
                elif dead:
                    discard(os.unlink, entry.path)

    def _clean_folder(self, folder: str) -> None:
        """Remove dead writers' files from a ``rename_once`` folder, then the folder if empty."""
        with suppress(OSError), os.scandir(folder) as entries:
            discard(os.unlink, *(entry.path for entry in entries if self._is_dead(entry)))
        discard(os.rmdir, folder)

    def _is_dead(self, entry: os.DirEntry[str]) -> bool:
        if not OWN_NAME.fullmatch(entry.name):
            return False
        host, pid, _ = entry.name.split("-", 2)
        if host == self._host and not _is_running(int(pid)):
            return True
        try:
            return time.time() - entry.stat(follow_symlinks=False).st_mtime > OLD_SECONDS
        except OSError:
            return False


def flush(descriptor: int) -> None:
    """Flush to disk the file's data and the metadata needed to read it.

    On macOS ``fsync`` leaves the data in the drive's own cache; ``F_FULLFSYNC`` does not.
    """
    if hasattr(os, "fdatasync"):
        os.fdatasync(descriptor)
        return
    import fcntl

    full = getattr(fcntl, "F_FULLFSYNC", None)
    if full is not None:
        with suppress(OSError):  # network mounts do not support it
            fcntl.fcntl(descriptor, full)
            return
    os.fsync(descriptor)


def flush_folder(folder: str) -> None:
    """Flush the entries of ``folder`` to disk, if the file system supports that."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in NO_FOLDER_FLUSH:
            raise
    finally:
        os.close(descriptor)


def _write(descriptor: int, data: memoryview, abandoned: threading.Event) -> None:
    """Write all of ``data``, a chunk at a time.

    ``POSIX_FADV_DONTNEED`` makes Linux start writing a chunk to disk while the next one is copied.
    It does not evict dirty pages, so readers on this machine still find the chunk in the cache.
    """
    advise = getattr(os, "posix_fadvise", None)
    done = 0
    while done < data.nbytes:
        written = os.write(descriptor, data[done : done + CHUNK_BYTES])
        if advise is not None and data.nbytes > CHUNK_BYTES:
            with suppress(OSError):
                advise(descriptor, done, written, os.POSIX_FADV_DONTNEED)
        done += written
        if abandoned.is_set():
            raise Abandoned


def _host() -> str:
    """The host's name, followed on Linux by the ids of its kernel and of this PID namespace.

    Machines made from one image and containers may share a host name without sharing process ids.
    """
    parts = [socket.gethostname()[:100]]
    with suppress(OSError):
        parts.append(str(os.stat("/proc/self/ns/pid").st_ino))
    with suppress(OSError):
        parts.append(Path(BOOT_ID).read_bytes()[:8].decode("latin-1"))
    return re.sub(r"[^A-Za-z0-9.]", "_", ".".join(parts))


def _is_running(pid: int) -> bool:
    """Whether a process of this host has this id; True if unknown."""
    if os.name != "posix":
        return True  # on Windows, signal 0 would end the process
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except (OSError, OverflowError):
        return True
    return pid > 0
