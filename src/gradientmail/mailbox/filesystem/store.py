"""A store in a folder of a POSIX system, local or on a shared network mount.

A key is the path of its object below the root, so copying the folder copies the run. A new object
stays in ``.tmp`` until it is complete and flushed. Then it gets its name in one step that never
replaces anything.

Power loss: a put that has returned is on the disk. Its bytes are flushed before the object is
visible; its name and its folders' names are flushed after that. A delete is not flushed. If a
deleted object reappears after a power loss, a later sweep deletes it again.

Symbolic links: the root may be a link or lie behind one. Links below the root are not followed. A
key that leads through a link is refused, and a link to a file does not count as an object.
"""

# This file avoids pathlib, which hides the individual system calls and their errno.
# ruff: noqa: PTH106, PTH108, PTH112, PTH113, PTH114, PTH118, PTH120

import asyncio
import errno
import os
import re
import secrets
import stat
import threading
from collections.abc import Buffer, Iterable, Sequence
from contextlib import suppress
from itertools import pairwise
from multiprocessing.context import get_spawning_popen
from pathlib import Path
from typing import Any, Self

from gradientmail.errors import MailboxUnavailable
from gradientmail.mailbox.base import (
    POOLED_BYTES,
    RESERVED,
    Caution,
    check_key,
    check_size,
    flat,
    is_key,
)
from gradientmail.mailbox.download import current_download
from gradientmail.mailbox.filesystem.glusterfs import glusterfs_cautions
from gradientmail.mailbox.filesystem.listing import list_keys, located, path_of_key
from gradientmail.mailbox.filesystem.os_errors import (
    NEVER_THERE,
    NOTHING_THERE,
    translated,
    unless_full,
)
from gradientmail.mailbox.filesystem.permissions import (
    LISTED_BY_ALL,
    MOVE_WHOLE,
    WRITTEN_BELOW,
    Sharing,
    make_folder,
    make_root,
    moved_cautions,
    once_shared,
    permission_cautions,
    refuse_closed_ancestor,
    wait_until_shared,
)
from gradientmail.mailbox.filesystem.placing import (
    TRIES,
    can_link,
    check_characters,
    discard,
    link_once,
    rename_once,
)
from gradientmail.mailbox.filesystem.presence import Presence
from gradientmail.mailbox.filesystem.staging import Staging, flush_folder
from gradientmail.mailbox.filesystem.synchronized import synchronized_cautions
from gradientmail.mailbox.typos import typos_in_folder, warn_of
from gradientmail.runtime.buffers import HOST

URL_AS_PATH = re.compile(r"(s3[an]?|gs|hf|https?|file|memory):/", re.IGNORECASE)
KNOWN_FOLDERS = 4096
"""A mailbox remembers about this many folders as already flushed, and then forgets them all."""
MAX_READ = 2**30
"""One system call reads at most this many bytes, because macOS refuses reads of 2 GiB."""


class FilesystemMailbox:
    """Objects as files below ``path``. Safe from many processes, machines, threads and loops.

    I/O runs in the default executor of the running event loop. A cancelled put creates the
    object from the bytes as they were before the cancellation, or not at all.

    Raises ``MailboxUnavailable`` if the disk or the mount does not answer, or if the root is gone;
    an open mailbox never recreates its root. A full disk, missing permission and the like are
    ``OSError`` with the system's ``errno``. Raises ``ValueError`` if a key fails ``check_key``,
    lies below ``.tmp``, has a part too long for the file system, or collides with another key's
    folder (``a`` beside ``a/b``).
    """

    def __init__(self, path: str | os.PathLike[str], *, create: bool = True) -> None:
        """Open the store at ``path``, making the folder if there is none.

        It also removes the unfinished files of killed writers. ``create=False`` is for readers: it
        changes nothing, and a missing folder is an error.
        """
        if not os.fspath(path):
            raise ValueError("FilesystemMailbox needs the path of a folder, got an empty one")
        if "://" in os.fspath(path):
            raise ValueError("FilesystemMailbox needs the path of a folder, not the URL of a store")
        if URL_AS_PATH.match(os.fspath(path)) and not os.path.lexists(path):
            raise ValueError(
                "the mailbox's path is a URL that has lost a slash, as happens in a pathlib.Path; "
                'pass the URL as a string, such as "s3://bucket/prefix"'
            )
        if os.fspath(path).startswith("~"):
            raise ValueError(
                f"{os.fspath(path)!r}: ~ is expanded by a shell, not here; write the whole path "
                f"(if the folder's name really begins with ~, write ./{os.fspath(path)})"
            )
        warn_of(typos_in_folder(os.fspath(path)))
        self.path, self._creates = located(os.fspath(path)), create
        self._staging = Staging(self.path)
        self._pool = HOST
        self._known_folders: set[str] = set()
        self._links: bool | None = None
        existing = _check_way(self.path)
        if not create:
            self._presence = Presence(self.path)
            try:
                Path(self.path).stat()  # ``isdir`` would hide a PermissionError
            except FileNotFoundError:
                missing = "there is no such folder"
                raise FileNotFoundError(errno.ENOENT, missing, self.path) from None
            return
        with translated("opening the mailbox", self.path), unless_full(existing, 0):
            if not os.path.isdir(self.path):
                make_root(self.path)
                with suppress(OSError):  # this user may be unable to read the parent
                    flush_folder(os.path.dirname(self.path))
            wait_until_shared(self.path)
            self._presence = Presence(self.path)
            try:
                self._open_staging()
            except OSError as error:
                if error.errno not in (errno.EROFS, errno.EACCES, errno.EPERM):
                    raise  # a read-only store is usable; a put will report why it cannot write

    def __repr__(self) -> str:
        """The constructor call that opens this mailbox."""
        return f"FilesystemMailbox({self.path!r})"

    def __copy__(self) -> Self:
        """A copy that shares what this mailbox knows of its folder."""
        copied = object.__new__(type(self))
        vars(copied).update(vars(self))
        return copied

    def __deepcopy__(self, _: object) -> Self:
        """The same as ``copy.copy``: a copy opens the same folder in any case."""
        return self.__copy__()

    def __getstate__(self) -> dict[str, Any]:
        """The state for a child process. In a checkpoint, loading it would open the folder."""
        if get_spawning_popen() is None:
            raise TypeError(
                "a FilesystemMailbox is pickled only for a child process that is being started; "
                "elsewhere, pass its path"
            )
        return {name: one for name, one in vars(self).items() if name != "_pool"}

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Open the folder in the child process."""
        vars(self).update(state)
        FilesystemMailbox.__init__(self, self.path, create=self._creates)

    async def put_if_absent(self, key: str, data: Buffer, /) -> bool:
        """Create ``key`` with ``data`` and flush it to disk. Return False if the key exists."""
        abandoned = threading.Event()
        try:
            return await asyncio.to_thread(once_shared, self.path, self._put, key, data, abandoned)
        finally:
            abandoned.set()

    async def get(self, key: str, /) -> Buffer | None:
        """The object, read-only. A large object's buffer is reused after its last view is gone."""
        return await asyncio.to_thread(once_shared, self.path, self._get, key)

    async def list(self, prefix: str, /, *, after: str = "") -> Sequence[str]:
        """The keys of all regular files that start with ``prefix`` and are greater than ``after``.

        Only folders that can hold such keys are read. Names that are not UTF-8 are left out.
        """
        return await asyncio.to_thread(once_shared, self.path, self._list, prefix, after)

    async def delete(self, keys: Iterable[str], /) -> None:
        """Validate all ``keys``, then remove their objects and any folders left empty."""
        await asyncio.to_thread(once_shared, self.path, self._delete, tuple(keys))

    async def cautions(self) -> Sequence[Caution]:
        """Cautions about unwritable or moved folders, synchronization programs and risky mounts."""
        moved = await asyncio.to_thread(moved_cautions, self.path)
        closed = await asyncio.to_thread(permission_cautions, self.path)
        volume = await asyncio.to_thread(list, glusterfs_cautions(self.path, self._staging.sharing))
        return (
            *moved,
            *closed,
            *volume,
            *await asyncio.to_thread(synchronized_cautions, self.path),
        )

    def was_deleted(self) -> bool:
        """Whether the folder has been deleted or emptied. False if its mount is merely away."""
        with suppress(OSError):
            return not (
                self._presence.is_unmounted() or self._has_root() or self._presence.holds_objects()
            )
        return False

    # Everything below runs in a thread.

    def _put(self, key: str, data: Buffer, abandoned: threading.Event) -> bool:
        path = self._path(key)
        disk = self._staging.folder  # unlike the root, it is gone while the mount is away
        with translated("putting", path), flat(data) as view, unless_full(disk, view.nbytes):
            self._check_folders(path)
            try:
                if self._exists(path):
                    return False
                source = self._write(view, abandoned)
                try:
                    created = self._place(source, path, key)
                finally:
                    discard(os.unlink, source)  # a leftover does not undo the put
            except NotADirectoryError:
                self._check_root()
                raise
            self._presence.witness(key)
            if created:
                self._flush_names(path)
            return created

    def _write(self, view: memoryview, abandoned: threading.Event) -> str:
        for _ in range(TRIES):
            try:
                if self._links is None:
                    self._open_staging()
                return self._staging.write(view, abandoned)
            except (FileNotFoundError, NotADirectoryError):
                self._check_root()
        raise MailboxUnavailable(f"{self._staging.folder} is removed as fast as it is made")

    def _place(self, source: str, path: str, key: str) -> bool:
        """Publish ``source`` as ``path``; False if an object had that name at that moment."""
        try:
            if self._links and not os.path.lexists(self._staging.no_links):
                created = link_once(source, path, self._make_folder)
            else:
                check_characters(source, key)
                turn = self._staging.turn_path(key)
                links, sharing = bool(self._links), self._staging.sharing
                created = rename_once(
                    source, path, turn, self._make_folder, links=links, sharing=sharing
                )
        except FileNotFoundError as error:
            raise MailboxUnavailable(f"{source} was removed while it was written") from error
        if not created:
            _refuse_folder(path)
        return created

    def _exists(self, path: str) -> bool:
        """Whether ``path`` is an object. A left-over empty folder with its name is removed.

        It opens the file, because an NFS client may answer ``stat`` from its cache.
        """
        descriptor = _open_to_read(path)
        if descriptor is not None:
            try:
                if stat.S_ISREG(os.fstat(descriptor).st_mode):
                    return True
            except FileNotFoundError:  # sshfs loses an open file if another machine deletes it
                return False
            finally:
                _close_reader(descriptor)
            with suppress(OSError):
                os.rmdir(path)
        _refuse_folder(path)
        return False

    def _get(self, key: str) -> Buffer | None:
        path = self._path(key)
        with translated("reading", path):
            self._check_folders(path)
            descriptor = _open_to_read(path)
            if descriptor is None:
                self._look_again(path)
                descriptor = _open_to_read(path)
            if descriptor is None:
                self._check_root()
                return None
            try:
                self._presence.witness(key)
                return self._read(descriptor, key)
            except FileNotFoundError:  # sshfs loses an open file if another machine deletes it
                self._check_root()
                return None
            finally:
                _close_reader(descriptor)

    def _read(self, descriptor: int, key: str) -> Buffer | None:
        status = os.fstat(descriptor)
        if not stat.S_ISREG(status.st_mode):
            return None
        if check_size(key, status.st_size) < POOLED_BYTES:
            buffer = memoryview(bytearray(status.st_size))
        else:
            buffer = (current_download().take or self._pool.take)(status.st_size)
        done = 0
        while done < buffer.nbytes:
            count = os.readv(descriptor, [buffer[done : done + MAX_READ]])
            if count == 0:
                break
            done += count
        if done and not buffer[done - 1]:  # gocryptfs overstates a new link's size at first
            with suppress(OSError):  # another machine may have deleted it by now
                done = min(done, os.fstat(descriptor).st_size)
        return bytes(buffer[:done]) if done < POOLED_BYTES else buffer[:done].toreadonly()

    def _list(self, prefix: str, after: str) -> Sequence[str]:
        base = prefix[: prefix.rfind("/") + 1]
        if base and not is_key(base[:-1]):
            return ()
        with translated("listing", os.path.join(self.path, prefix)):
            folder = path_of_key(self.path, base)
            self._check_folders(folder)
            self._look_again(folder)
            keys = list_keys(self.path, prefix, after)
            if not keys:
                self._check_root()
            return keys

    def _delete(self, keys: Sequence[str]) -> None:
        paths = [self._path(key) for key in keys]
        with translated("deleting in", self.path):
            folders = {os.path.dirname(path) for path in paths}
            for folder in folders:
                self._check_folders(os.path.join(folder, ""))
            missing = [path for path in paths if not _remove(path)]
            for folder in {os.path.dirname(path) for path in missing}:
                self._look_again(os.path.join(folder, ""))
            for path in missing:
                _remove(path)
            for folder in folders:
                self._prune(folder)
            if missing:
                self._check_root()

    def _path(self, key: str) -> str:
        """The path of a key; ``ValueError`` for a key that leaves the root or enters ``.tmp``."""
        if check_key(key).partition("/")[0].casefold() == RESERVED:
            raise ValueError(f"mailbox key {key!r} lies in {RESERVED}, which the store reserves")
        return path_of_key(self.path, key)

    def _folders(self, path: str) -> Sequence[str]:
        """The root and each folder below it on the way to ``path``."""
        folders = [os.path.dirname(path)]
        while folders[-1] != self.path:
            folders.append(os.path.dirname(folders[-1]))
        return folders[::-1]

    def _check_folders(self, path: str) -> None:
        """Refuse a path that leads through a symbolic link below the root, or past its mount."""
        if self._presence.outside is not None:
            self._check_root()
        for folder in self._folders(path)[1:]:
            try:
                mode = os.lstat(folder).st_mode
            except OSError as error:
                if error.errno in NEVER_THERE:
                    return
                raise
            if stat.S_ISLNK(mode):
                raise ValueError(
                    f"{folder} is a symbolic link, and keys must not leave the root: {MOVE_WHOLE}"
                )

    def _make_folder(self, folder: str) -> None:
        """Make ``folder`` and its missing parents, but never the root."""
        for each in self._folders(os.path.join(folder, ""))[1:]:
            with suppress(FileExistsError):
                try:
                    make_folder(each, self._staging.new_path(), self._staging.sharing)
                    self._known_folders.discard(each)  # a recreated folder needs another flush
                    if each == os.path.join(self.path, LISTED_BY_ALL):
                        Sharing(0o055).apply(each)
                except FileNotFoundError:  # a delete has pruned the parent meanwhile
                    self._check_root()
                    return

    def _flush_names(self, path: str) -> None:
        """Flush the directory entries that lead from the root to ``path``.

        Each process flushes a folder's entry in its parent once, since the process that created
        the folder may not have done so yet.
        """
        folders = self._folders(path)
        if len(self._known_folders) > KNOWN_FOLDERS:
            self._known_folders.clear()
        with suppress(FileNotFoundError):  # deleted already, and the folder with it
            flush_folder(folders[-1])
            for above, folder in pairwise(folders):
                if folder not in self._known_folders:
                    flush_folder(above)
                    self._known_folders.add(folder)

    def _prune(self, folder: str) -> None:
        """Remove ``folder`` and its parents if they are empty. A put recreates them if needed.

        Folders that every round uses stay. A mount may cache that such a folder exists, as sshfs
        does for 20 s, and could not recreate it meanwhile.
        """
        while folder != self.path and os.path.relpath(folder, self.path) not in WRITTEN_BELOW:
            try:
                os.rmdir(folder)
            except OSError:
                return
            self._known_folders.discard(folder)
            folder = os.path.dirname(folder)

    def _look_again(self, path: str) -> None:
        """Refresh an NFS client's cache by opening each folder on the way to ``path``.

        An NFS client may have cached that a name is missing. Opening a folder makes it ask the
        server whether the folder has changed. On other file systems this costs little.
        """
        with suppress(OSError):
            for folder in self._folders(path):
                os.close(os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))

    def _open_staging(self) -> None:
        """Make ``.tmp``, test whether hard links work there, and remove dead writers' files."""
        probe = f"{self._staging.folder}-{secrets.token_hex(8)}"  # .tmp may not exist yet
        self._staging.guard_writes()
        self._staging.measure_sharing(f"{self._staging.folder}-{secrets.token_hex(8)}")
        with suppress(FileExistsError):
            make_folder(self._staging.folder, probe, self._staging.sharing)
        folder = self._staging.folder
        if os.path.isfile(folder) or (os.path.islink(folder) and not os.path.isdir(folder)):
            raise ValueError(
                f"{folder} is not a folder, but a mailbox needs a folder of that "
                "name: rename it, or use another folder"
            )
        links = self._can_link()
        if not links:  # a rename could replace another writer's link, so all must take turns
            with suppress(FileExistsError):
                make_folder(self._staging.no_links, probe, Sharing())
        self._links = links
        self._staging.clean()

    def _can_link(self) -> bool:
        """Test hard links in ``.tmp``. Processes that make it at once may replace each other's."""
        for _ in range(TRIES):
            try:
                return can_link(self._staging.new_path())
            except FileNotFoundError:
                if not os.path.isdir(self._staging.folder):
                    raise
        raise MailboxUnavailable(f"{self._staging.folder} is removed as fast as it is made")

    def _has_root(self) -> bool:
        return self._presence.has(self.path if self._links is None else self._staging.folder)

    def _check_root(self) -> None:
        """Raise ``MailboxUnavailable`` if the root was deleted or unmounted.

        A root without ``.tmp`` may be a bare mount point, even if other programs have put files
        there. If it still holds objects that this mailbox knows, this recreates ``.tmp``.
        """
        if self._has_root():
            return
        if self._presence.holds_objects():
            with suppress(FileNotFoundError, NotADirectoryError):
                self._open_staging()
                return
        raise MailboxUnavailable(
            self._presence.relinked()
            or f"the mailbox folder {self.path} was deleted or is not mounted: bring it back, and "
            "the run goes on. If you have moved it to another disk, or to begin a new run there, "
            "start all its processes again"
        )


def folder_of(mailbox: object) -> str:
    """The path of a ``FilesystemMailbox``; empty for another store, or for a mock of one."""
    path = getattr(mailbox, "path", "") if isinstance(mailbox, FilesystemMailbox) else ""
    return str(path) if isinstance(path, str | Path) else ""


def _check_way(root: str) -> str:
    """Return ``root`` or its nearest existing ancestor.

    Raises ``OSError`` if a file, or a folder that this user cannot enter, blocks ``root``.
    """
    found = root
    while not os.path.lexists(found) and found != os.path.dirname(found):
        found = os.path.dirname(found)
    if os.path.lexists(found) and not os.path.isdir(found):
        raise NotADirectoryError(
            errno.ENOTDIR, "a mailbox needs a folder, and something else is there", found
        )
    refuse_closed_ancestor(root, found)
    return found


def _refuse_folder(path: str) -> None:
    """Raise if ``path`` exists and is not a regular file."""
    with suppress(FileNotFoundError):
        if not stat.S_ISREG(os.lstat(path).st_mode):
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), path)


def _close_reader(descriptor: int) -> None:
    with suppress(OSError):  # GlusterFS fails if the file has been deleted
        os.close(descriptor)


def _open_to_read(path: str) -> int | None:
    """Open ``path``; None if no object is there. It never follows a link or blocks on a pipe."""
    try:
        return os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)
    except OSError as error:
        if error.errno in NOTHING_THERE:
            return None
        raise


def _remove(path: str) -> bool:
    """Unlink ``path``; False when no file is there."""
    try:
        os.unlink(path)
    except (FileNotFoundError, NotADirectoryError):
        return False
    except (IsADirectoryError, PermissionError):  # Linux's and macOS's errors for a folder
        if os.path.isdir(path) and not os.path.islink(path):
            return False
        raise
    return True
