"""A store in a folder of a POSIX system, local or on a shared network mount.

A key is the path of its object below the root, so copying the folder copies the run. A new object
stays in ``.tmp`` until it is complete and flushed. Then it gets its name in one step that never
replaces anything.

Power loss: a put that has returned is on the disk. Its bytes are flushed before the object is
visible; its name and its folders' names are flushed after that. A delete is not flushed. If a
deleted object reappears after a power loss, garbage collection deletes it again.

Symbolic links: the root may be a link or lie behind one. Links below the root are not followed. A
key that leads through a link is refused, and a link to a file does not count as an object.
"""

import asyncio
import errno
import os
import re
import stat
import threading
from collections.abc import Buffer, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import pairwise
from multiprocessing.context import get_spawning_popen
from typing import Any, Self

from gradientmail.errors import MailboxUnavailable, MissingFolder
from gradientmail.mailbox.base import (
    POOLED_BYTES,
    RESERVED,
    Caution,
    check_key,
    check_size,
    flat,
    is_key,
)
from gradientmail.mailbox.description import StoreDescription
from gradientmail.mailbox.download import current_download
from gradientmail.mailbox.filesystem.cautions import (
    RUN_FOLDERS,
    synchronized_cautions,
    unwritable_cautions,
)
from gradientmail.mailbox.filesystem.listing import list_folders, list_keys, located, path_of_key
from gradientmail.mailbox.filesystem.os_errors import NOTHING_THERE, translate, translated
from gradientmail.mailbox.filesystem.permissions import Sharing, make_folder, make_root, once_shared
from gradientmail.mailbox.filesystem.placing import discard, look_again
from gradientmail.mailbox.filesystem.presence import Presence
from gradientmail.mailbox.filesystem.staging import Staging, flush_folder
from gradientmail.utils.buffers import HOST
from gradientmail.utils.checks import with_home

URL = re.compile(r"(s3[an]?|gs|az|abfss?|hf|https?|ssh|file|memory):/|.*://", re.IGNORECASE)
"""Matches a URL, also one that has lost a slash in a ``pathlib.Path``."""
LISTED_BY_ALL = "leases/_stop"
"""A command of another user may make this folder, and every node must be able to list it."""
FLUSHED_FOLDERS = 4096
"""A mailbox remembers about this many folders as already flushed, and then forgets them all."""
MAX_READ = 2**30
"""One system call reads at most this many bytes, because macOS refuses reads of 2 GiB."""


class FilesystemMailbox:
    """Objects as files below ``path``. Safe from many processes, machines, threads and loops.

    I/O runs in the default executor of the running event loop.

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
        self._given_path = os.fspath(path)
        self.path = located(_checked_path(self._given_path))
        self._creates = create
        self._staging = Staging(self.path)
        self._pool = HOST
        self._flushed: set[str] = set()
        if not once_shared(self.path, _is_folder, self.path):
            if not create:
                raise MissingFolder(errno.ENOENT, "there is no such folder", self.path)
            with translated("making the mailbox", self.path):
                once_shared(self.path, make_root, self.path)
            with suppress(OSError):  # this user may be unable to read the parent
                flush_folder(os.path.dirname(self.path))
        self._presence = Presence(self.path)
        with translated("opening the mailbox", self._staging.folder):
            try:
                if create:
                    self._staging.open()
            except OSError as error:  # a read-only store is usable; a put says why it cannot write
                if error.errno not in (errno.EROFS, errno.EACCES, errno.EPERM):
                    raise

    def __repr__(self) -> str:
        """The constructor call that opens this mailbox."""
        return f"FilesystemMailbox({self.path!r})"

    def describe_store(self) -> StoreDescription:
        """Say that this is a folder, and where."""
        return StoreDescription(kind="folder", folder=str(self.path))

    def __str__(self) -> str:
        """The folder's path, as it was passed."""
        return self._given_path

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
        return {name: value for name, value in vars(self).items() if name != "_pool"}

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Open the folder in the child process."""
        vars(self).update(state)
        FilesystemMailbox.__init__(self, self.path, create=self._creates)
        self._given_path = state.get("_given_path", self.path)

    async def put_if_absent(self, key: str, data: Buffer, /) -> bool:
        """Create ``key`` with ``data`` and flush it to disk. Return False if the key exists."""
        abandoned = threading.Event()
        try:
            return await self._in_thread(self._put, key, data, abandoned)
        finally:
            abandoned.set()

    async def get(self, key: str, /) -> Buffer | None:
        """The object, read-only. A large object's buffer is reused after its last view is gone."""
        return await self._in_thread(self._get, key)

    async def list(self, prefix: str, /, *, after: str = "") -> Sequence[str]:
        """The keys of all regular files that start with ``prefix`` and are greater than ``after``.

        Names that are not UTF-8 are left out.
        """
        return await self._in_thread(self._list, prefix, after)

    async def delete(self, keys: Iterable[str], /) -> None:
        """Validate all ``keys``, then remove their objects and any folders left empty."""
        await self._in_thread(self._delete, tuple(keys))

    async def folders(self, prefix: str, /) -> Sequence[str]:
        """The names of the folders directly in ``prefix``, which is empty or ends in ``/``."""
        return await self._in_thread(self._folders_in, prefix)

    async def cautions(self) -> Sequence[Caution]:
        """Cautions about unwritable folders, synchronization programs and mounted buckets."""
        return await asyncio.to_thread(
            lambda: (*unwritable_cautions(self.path), *synchronized_cautions(self.path))
        )

    def was_deleted(self) -> bool:
        """Whether the folder has been deleted or emptied. False if its mount is merely away."""
        with suppress(OSError):
            presence = self._presence
            return not (presence.is_unmounted() or self._has_root() or presence.holds_objects())
        return False

    async def _in_thread[*A, T](self, work: Callable[[*A], T], *arguments: *A) -> T:
        return await asyncio.to_thread(once_shared, self.path, work, *arguments)

    # Everything below runs in a thread.

    def _put(self, key: str, data: Buffer, abandoned: threading.Event) -> bool:
        path = self._path(key)
        with translated("putting", path), flat(data) as view:
            self._check_root()
            self._check_folders(path)
            try:
                if _is_object(path):
                    return False
                if self._staging.links is None:
                    self._staging.open()
                source = self._staging.write(view, abandoned)
                is_created = self._staging.publish(source, path, key, self._make_parents)
            except FileNotFoundError as error:
                self._check_root()
                raise MailboxUnavailable(f"{error.filename} was removed during a put") from error
            self._presence.witness(key)
            if is_created:
                self._flush_names(path)
            return is_created

    def _get(self, key: str) -> Buffer | None:
        path = self._path(key)
        read = partial(self._read, key)
        with translated("reading", path):
            self._check_folders(path)
            found = _read_file(path, read)
            if found is None:
                look_again(*self._folders(path))
                found = _read_file(path, read)
            if found is None:
                self._check_root()
            else:
                self._presence.witness(key)
            return found

    def _read(self, key: str, descriptor: int) -> Buffer:
        size = check_size(key, os.fstat(descriptor).st_size)
        take = current_download().take or self._pool.take
        buffer = take(size) if size >= POOLED_BYTES else memoryview(bytearray(size))
        done = 0
        while done < size:
            count = os.readv(descriptor, [buffer[done : done + MAX_READ]])
            if not count:
                break
            done += count
        done = min(done, os.fstat(descriptor).st_size)  # a mount may correct a cached size
        return bytes(buffer[:done]) if done < POOLED_BYTES else buffer[:done].toreadonly()

    def _list(self, prefix: str, after: str) -> Sequence[str]:
        base = prefix[: prefix.rfind("/") + 1]
        if base and not is_key(base[:-1]):
            return ()
        folder = path_of_key(self.path, base)
        with translated("listing", folder):
            self._check_folders(folder)
            look_again(*self._folders(folder))
            keys = list_keys(self.path, prefix, after)
            if not keys:
                self._check_root()
            return keys

    def _folders_in(self, prefix: str) -> Sequence[str]:
        if prefix and not is_key(prefix[:-1]):
            return ()
        folder = path_of_key(self.path, prefix)
        with translated("listing", folder):
            self._check_folders(folder)
            return list_folders(self.path, prefix)

    def _delete(self, keys: Sequence[str]) -> None:
        paths = [self._path(key) for key in keys]
        folders = {os.path.dirname(path): path for path in paths}
        with translated("deleting below", self.path):
            for path in folders.values():
                self._check_folders(path)
                look_again(*self._folders(path))
            removed = [_remove(path) for path in paths]
            if not all(removed):
                self._check_root()
            for folder in folders:
                self._prune(folder)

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
        if self._presence.mount_point is not None:
            self._check_root()
        for folder in self._folders(path)[1:]:
            if os.path.islink(folder):
                raise ValueError(
                    f"{folder} is a symbolic link, and keys must not leave the root: keep all "
                    "folders of the run in one place; its root may be a link or a mount"
                )

    def _make_parents(self, path: str) -> None:
        """Make the missing folders on the way to ``path``, but never the root."""
        self._check_root()
        with suppress(FileNotFoundError):  # a delete has pruned a parent, so the caller tries again
            for folder in self._folders(path)[1:]:
                if make_folder(folder, Sharing.of(self.path)):
                    self._flushed.discard(folder)
                    if folder == os.path.join(self.path, LISTED_BY_ALL):
                        Sharing(mode=0o055, group=-1).apply(folder)

    def _flush_names(self, path: str) -> None:
        """Flush the directory entries that lead from the root to ``path``.

        Each process flushes a folder's entry in its parent once, since the process that created
        the folder may not have done so yet.
        """
        folders = self._folders(path)
        if len(self._flushed) > FLUSHED_FOLDERS:
            self._flushed.clear()
        with suppress(FileNotFoundError):  # deleted already, and the folder with it
            flush_folder(folders[-1])
            for above, folder in pairwise(folders):
                if folder not in self._flushed:
                    flush_folder(above)
                    self._flushed.add(folder)

    def _prune(self, folder: str) -> None:
        """Remove ``folder`` and its parents if they are empty. A put recreates them if needed.

        Folders that every round uses stay. A mount may cache that such a folder exists, as sshfs
        does for 20 s, and could not recreate it meanwhile.
        """
        with suppress(OSError):
            while os.path.relpath(folder, self.path) not in (".", *RUN_FOLDERS):
                os.rmdir(folder)
                self._flushed.discard(folder)
                folder = os.path.dirname(folder)

    def _has_root(self) -> bool:
        has_staging = self._staging.links is not None
        return self._presence.has(self._staging.folder if has_staging else self.path)

    def _check_root(self) -> None:
        """Raise ``MailboxUnavailable`` if the root was deleted or unmounted.

        A root without ``.tmp`` may be a bare mount point, even if other programs have put files
        there. If it still holds objects that this mailbox knows, this recreates ``.tmp``.
        """
        if self._has_root():
            return
        with suppress(FileNotFoundError, NotADirectoryError):
            if self._presence.holds_objects():
                self._staging.open()
                return
        raise MailboxUnavailable(
            f"the mailbox folder {self.path} was deleted or is not mounted: restore it, and the "
            "run will continue. If you moved it to another disk, or want a new run there, restart "
            "all its processes"
        )


def _checked_path(path: str) -> str:
    if not path:
        raise ValueError("FilesystemMailbox needs the path of a folder, got an empty one")
    if URL.match(path) and not os.path.lexists(path):
        raise ValueError(
            "a folder's path is not the URL of a store: pass the URL as a string, such as "
            '"s3://bucket/prefix", to Session or open_mailbox'
        )
    return with_home(path)


def _is_folder(root: str) -> bool:
    """Whether the folder ``root`` exists. Raises if something keeps it from being a folder."""
    try:
        os.stat(os.path.join(root, ""))
    except FileNotFoundError:
        return False
    except NotADirectoryError:
        reason = "the mailbox must be a folder, but this path is a file or is inside one"
        raise NotADirectoryError(errno.ENOTDIR, reason, root) from None
    except OSError as error:
        raise translate(error, "opening the mailbox", root) from error
    return True


def _read_file[T](path: str, read: Callable[[int], T]) -> T | None:
    """Call ``read`` with the open file; None if no regular file is there. Follows no link."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        try:
            return read(descriptor) if stat.S_ISREG(os.fstat(descriptor).st_mode) else None
        finally:
            with suppress(OSError):
                os.close(descriptor)
    except OSError as error:  # a mount may lose an open file when another machine deletes it
        if error.errno not in NOTHING_THERE:
            raise
    return None


def _is_object(path: str) -> bool:
    """Whether ``path`` is a file. An empty folder there is removed; anything else is an error.

    It opens the file, because an NFS client may answer ``stat`` from its cache.
    """
    if _read_file(path, lambda _: True):
        return True
    with suppress(FileNotFoundError):
        if not stat.S_ISREG(os.lstat(path).st_mode):
            discard(os.rmdir, path)
            if os.path.lexists(path) and not _read_file(path, lambda _: True):
                raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), path)
    return False


def _remove(path: str) -> bool:
    """Unlink ``path``; False when no file is there."""
    try:
        os.unlink(path)
    except OSError as error:
        if error.errno in NOTHING_THERE or (os.path.isdir(path) and not os.path.islink(path)):
            return False
        raise
    return True
