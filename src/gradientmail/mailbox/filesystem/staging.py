"""Writes new objects to temporary files, moves them into place, and cleans up after crashes.

The files are in ``.tmp`` under the mailbox's root. Their names, ``{host}-{pid}-{random}``, show
whether the writer is still running. Files with other names are never removed: the folder that a
user names may have a ``.tmp`` of its own.
"""

import errno
import hashlib
import os
import re
import secrets
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from gradientmail.mailbox.base import RESERVED, Abandoned
from gradientmail.mailbox.filesystem.os_errors import codes
from gradientmail.mailbox.filesystem.permissions import Sharing, make_folder
from gradientmail.mailbox.filesystem.placing import can_link, discard, link_once, rename_once

OLD_SECONDS = 86_400.0
"""The age in seconds at which a file counts as abandoned, whichever host wrote it."""
CHUNK_BYTES = 8 * 2**20
"""A write checks for cancellation each time it has written this many bytes."""
OWN_NAME = re.compile(r"(?P<host>[\w.]*)-(?P<pid>\d+)-[0-9a-f]{16}(\.[dl]|\W)*", re.ASCII)
"""Matches the names of temporary files, with the endings that ``placing`` adds."""
NO_LINKS = "no-links"
"""An empty folder of this name shows that some writer has no hard links. Its renames could replace
another writer's link, so all writers then rename."""
NO_FOLDER_FLUSH = codes("EINVAL EOPNOTSUPP ENOTSUP ENOSYS EBADF ENOTTY")
"""Errors of ``fsync`` on a folder, from file systems that cannot flush one."""


class TemporaryNames:
    """Names this machine's temporary files, and recognizes those that any writer has left."""

    def __init__(self) -> None:
        self._host = _host()

    def new(self) -> str:
        """A name that no other writer uses."""
        return f"{self._host}-{os.getpid()}-{secrets.token_hex(8)}"

    def is_abandoned(self, name: str, modified: float) -> bool:
        """Whether a file's writer on this host has died, or a file of any host is old."""
        found = OWN_NAME.fullmatch(name)
        if found is None:
            return False
        if found["host"] == self._host and not _is_running(int(found["pid"])):
            return True
        return time.time() - modified > OLD_SECONDS


class Staging:
    """Manages the folder ``.tmp`` below ``root``, in which objects stay until they are complete."""

    def __init__(self, root: str) -> None:
        """Compute the folder's path without creating it."""
        self.folder = os.path.join(root, RESERVED)
        self.links: bool | None = None
        """Whether this writer has hard links; None until ``open`` has succeeded."""
        self._root = root
        self._names = TemporaryNames()

    def open(self) -> None:
        """Make the folder, test whether hard links work there, and remove dead writers' files."""
        make_folder(self.folder, Sharing.of(self._root))
        links = can_link(self._new_path())
        if not links:
            make_folder(os.path.join(self.folder, NO_LINKS), None)
        self.links = links
        self._clean(self.folder)

    def write(self, data: memoryview, abandoned: threading.Event) -> str:
        """Write ``data`` to a new file in the folder, flush it to disk, and return its path.

        If this raises, no file remains. If ``abandoned`` is set before the last byte is written, it
        raises ``Abandoned``, since a cancelled caller may already be overwriting ``data``.
        """
        path = self._new_path()
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o666)
        try:
            try:
                Sharing.of(self._root).apply(descriptor)
                _write(descriptor, data, abandoned)
                flush(descriptor)
                # A mount may report a delayed write's error only once, and to a forked child.
                if os.fstat(descriptor).st_size < data.nbytes:
                    raise OSError(errno.EIO, os.strerror(errno.EIO), path)
            finally:
                os.close(descriptor)  # NFS reports a full disk here
        except BaseException:
            discard(os.unlink, path)
            raise
        return path

    def publish(
        self, source: str, path: str, key: str, make_parents: Callable[[str], None]
    ) -> bool:
        """Move the file ``source`` to ``path``; if that exists, drop the file and return False."""
        try:
            if self.links and not os.path.lexists(os.path.join(self.folder, NO_LINKS)):
                return link_once(source, path, make_parents)
            turn = os.path.join(self.folder, f"turn-{hashlib.sha256(key.encode()).hexdigest()}")
            return rename_once(source, path, turn, make_parents, Sharing.of(self._root))
        finally:
            discard(os.unlink, source)

    def _new_path(self) -> str:
        return os.path.join(self.folder, self._names.new())

    def _clean(self, folder: str) -> None:
        """Remove files whose writer on this host has died, and old files of any host."""
        with suppress(OSError), os.scandir(folder) as entries:
            for entry in entries:
                is_dead = self._is_dead(entry)
                is_turn = re.fullmatch("turn-[0-9a-f]{64}", entry.name)
                if entry.is_dir(follow_symlinks=False) and (is_dead or is_turn):
                    self._clean(entry.path)
                    discard(os.rmdir, entry.path)
                elif is_dead:
                    discard(os.unlink, entry.path)

    def _is_dead(self, entry: os.DirEntry[str]) -> bool:
        with suppress(OSError):
            return self._names.is_abandoned(entry.name, entry.stat(follow_symlinks=False).st_mtime)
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
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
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
        parts.append(Path("/proc/sys/kernel/random/boot_id").read_bytes()[:8].decode("latin-1"))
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
