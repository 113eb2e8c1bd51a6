"""Creates and deletes objects by the rules of ``FilesystemMailbox``, which may share the folder.

A new object is written into ``.tmp`` and flushed. A hard link then gives it its name, and fails if
that name is taken. Last, the folders on the way to it are flushed. All methods block.
"""

import itertools
import stat
import threading
from collections import deque
from collections.abc import Generator, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import PurePosixPath

from gradientmail.errors import MailboxRefused, MailboxUnavailable
from gradientmail.mailbox.base import RESERVED, Abandoned
from gradientmail.mailbox.filesystem.cautions import RUN_FOLDERS
from gradientmail.mailbox.filesystem.permissions import is_for_group
from gradientmail.mailbox.filesystem.staging import NO_LINKS, OWN_NAME, TemporaryNames
from gradientmail.mailbox.ssh import sftp
from gradientmail.mailbox.ssh.connection import SshConnection
from gradientmail.mailbox.ssh.folder import RemoteFolder, folders_above
from gradientmail.mailbox.ssh.reading import entries
from gradientmail.mailbox.ssh.sftp import Attributes, Reply, SftpRequest, SftpStatus
from gradientmail.mailbox.ssh.striping import Striper

TRIES = 20
"""A delete may remove an empty folder that a put needs. The put makes it again this many times."""
DELETES_AT_ONCE = 1000


class Writer:
    """Creates and deletes the objects of one remote folder over SFTP. Thread-safe."""

    def __init__(self, folder: RemoteFolder, *, creates_root: bool) -> None:
        """Send no request yet."""
        self._folder = folder
        self._creates_root = creates_root
        self._names = TemporaryNames()
        self._is_prepared = False
        self._left_behind: deque[str] = deque()
        """Temporary files whose connection has ended."""

    def prepare(self, connection: SshConnection) -> None:
        """Make the root and ``.tmp``, test the server, and remove the files of dead writers."""
        folder = self._folder
        folder.look(connection)
        if sftp.HARD_LINK not in connection.extensions:
            raise self._unfit("its SFTP server has no hard links")
        if folder.root is None and self._creates_root:
            self._make_root(connection)
        if folder.root is None or not folder.root.is_folder:
            raise MailboxRefused(f"{folder.address} is not a folder, and cannot be created as one")
        staging = folder.path(RESERVED)
        connection.ask(sftp.mkdir(staging), *_share_folder(staging, folder.root))
        self._test_links(connection)
        dead = [
            sftp.unlink(folder.path(key))
            for key, found in entries(connection, folder, [f"{RESERVED}/"])
            if self._names.is_abandoned(key.rpartition("/")[2], found.modified)
        ]
        connection.tell(*dead)
        self._is_prepared = True

    def put(
        self,
        connection: SshConnection,
        key: str,
        view: memoryview,
        striper: Striper,
        abandoned: threading.Event,
    ) -> bool:
        """Create ``key``, in four round trips and the transfer; return False if it exists.

        Raises ``Abandoned`` if ``abandoned`` is set before the last byte is sent, since a cancelled
        caller may already be overwriting ``view``.
        """
        if not self._is_prepared:
            self.prepare(connection)
        folder = self._folder

        def write(connection: SshConnection, handle: bytes, offsets: Iterator[int]) -> None:
            writes = (sftp.write(handle, at, view[at : at + sftp.CHUNK_BYTES]) for at in offsets)
            for reply in connection.stream(itertools.chain(writes, connection.flushes(handle))):
                folder.check(reply, "putting", key)
                if abandoned.is_set():
                    raise Abandoned

        source = self._new_path()
        opened, renames, *way = folder.look(
            connection,
            sftp.open_new(source),
            sftp.lstat(folder.path(f"{RESERVED}/{NO_LINKS}")),
            *self._look_at_way(key),
        )
        if opened.status is SftpStatus.MISSING:
            self._is_prepared = False  # the next try makes ``.tmp`` again
        folder.check(opened, "putting", key)
        with self._removing(connection, source):
            with connection.closing(opened) as (handle,):
                if renames.attributes:
                    raise self._unfit("another node reaches it by a mount without hard links")
                if _is_file(way[-1]):
                    return False
                connection.tell(*_share_file(source, self._root))
                striper.transfer(connection, handle, sftp.open_to_write(source), view.nbytes, write)
            return self._publish(connection, source, key, way)

    def delete(self, connection: SshConnection, keys: Sequence[str]) -> None:
        """Remove objects, and the folders that this leaves empty and not every round needs."""
        folder = self._folder
        for batch in itertools.batched(keys, DELETES_AT_ONCE):
            paths = [folder.path(key) for key in batch]
            above = {name for key in batch for name in folders_above(key)}.difference(RUN_FOLDERS)
            pruning = [sftp.rmdir(folder.path(name)) for name in sorted(above, reverse=True)]
            replies = folder.look(connection, *map(sftp.unlink, paths), *pruning)
            for key, reply in zip(batch, replies, strict=False):
                if reply.status not in (SftpStatus.OK, SftpStatus.MISSING):
                    (found,) = connection.ask(sftp.lstat(folder.path(key)))
                    if not (found.attributes and found.attributes.is_folder):
                        folder.check(reply, "deleting", key)

    def remove_folders(self, connection: SshConnection, names: Sequence[str]) -> None:
        """Remove all temporary files, and then those of these folders that are empty."""
        folder = self._folder
        temporary = [
            sftp.unlink(folder.path(key))
            for key, _ in entries(connection, folder, [f"{RESERVED}/"])
            if OWN_NAME.fullmatch(key.rpartition("/")[2])
        ]
        paths = [folder.path(name).removesuffix("/") for name in names]
        found = connection.ask(*map(sftp.lstat, paths))
        folders = [  # some servers' rmdir also removes files
            path
            for path, reply in zip(paths, found, strict=True)
            if reply.attributes and reply.attributes.is_folder
        ]
        connection.ask(*temporary, *map(sftp.rmdir, folders))

    @contextmanager
    def _removing(self, connection: SshConnection, source: str) -> Generator[None]:
        """Remove a temporary file after the block, or in a later put if the connection ends."""
        with suppress(IndexError):
            connection.tell(sftp.unlink(self._left_behind.popleft()))
        try:
            yield
        finally:
            connection.tell(sftp.unlink(source))
            if connection.failure:
                self._left_behind.append(source)

    def _publish(self, connection: SshConnection, source: str, key: str, way: list[Reply]) -> bool:
        """Link ``source`` to ``key``, and flush that name. ``way`` answers ``_look_at_way``."""
        folder = self._folder
        path = folder.path(key)
        flushed = [folder.path(name) for name in ("", *folders_above(key))]
        for _ in range(TRIES):
            clearing = self._clear_way(key, way)
            replies = connection.ask(
                *clearing,
                sftp.link(source, path),
                sftp.lstat(path),
                *map(sftp.open_to_read, flushed),
            )
            linked, found, *opened = replies[len(clearing) :]
            with connection.closing(*opened) as handles:
                if linked.status is SftpStatus.OK:
                    for reply in connection.ask(*connection.flushes(*handles)):
                        # Some file systems cannot flush a folder.
                        folder.check(
                            reply, "flushing", key, SftpStatus.INVALID, SftpStatus.UNSUPPORTED
                        )
                    return True
            if _is_file(found):
                return False
            if found.attributes:
                raise _collision(key)
            for reply in (*replies[: len(clearing)], linked):
                folder.check(reply, "putting", key, SftpStatus.MISSING, SftpStatus.FAILURE)
            way = folder.look(connection, *self._look_at_way(key))
        raise MailboxUnavailable(
            f"{folder.address}/{key} cannot be created; check that the disk has space"
        )

    def _look_at_way(self, key: str) -> list[SftpRequest]:
        """Ask what is at each folder above ``key``, and at ``key`` itself."""
        return [sftp.lstat(self._folder.path(name)) for name in (*folders_above(key), key)]

    def _clear_way(self, key: str, way: list[Reply]) -> list[SftpRequest]:
        """The requests that make the missing folders, and remove an empty one at ``key``."""
        requests: list[SftpRequest] = []
        for name, reply in zip(folders_above(key), way, strict=False):
            path = self._folder.path(name)
            if reply.attributes is None:
                requests += [sftp.mkdir(path), *_share_folder(path, self._root)]
            elif not reply.attributes.is_folder:
                raise _collision(key)
        found = way[-1].attributes
        if found and found.is_folder:  # some servers' rmdir also removes files
            requests.append(sftp.rmdir(self._folder.path(key)))
        return requests

    def _make_root(self, connection: SshConnection) -> None:
        """Make the root and its missing parents. In a group's folder, they get its rights."""
        root = PurePosixPath(self._folder.address.path)
        for path in (*reversed(root.parents), root)[1:]:
            above, found, made, opened = connection.ask(
                sftp.stat_target(str(path.parent)),
                sftp.stat_target(str(path)),
                sftp.mkdir(str(path)),
                sftp.open_to_read(str(path.parent)),
            )
            with connection.closing(opened) as handles:
                parent = above.attributes
                if made.status is SftpStatus.OK and parent:
                    connection.tell(*_share_folder(str(path), parent))
                    connection.tell(*connection.flushes(*handles))
                elif found.attributes is None:  # another node may have been quicker
                    self._folder.check(made, "making", "", SftpStatus.FAILURE, SftpStatus.MISSING)
        self._folder.look(connection)

    def _test_links(self, connection: SshConnection) -> None:
        """Raise ``MailboxRefused`` unless a link can take a free name, and only a free one."""
        first = self._new_path()
        second = self._new_path()
        opened, to_free, to_taken, *_ = connection.ask(
            sftp.open_new(first),
            sftp.link(first, second),
            sftp.link(first, second),
            sftp.unlink(first),
            sftp.unlink(second),
        )
        with connection.closing(opened):
            self._folder.check(opened, "writing into", RESERVED)
        if to_free.status is not SftpStatus.OK or to_taken.status is SftpStatus.OK:
            raise self._unfit("hard links do not work there")

    @property
    def _root(self) -> Attributes:
        """The root's attributes, after ``prepare``."""
        assert self._folder.root is not None  # noqa: S101
        return self._folder.root

    def _new_path(self) -> str:
        return self._folder.path(f"{RESERVED}/{self._names.new()}")

    def _unfit(self, reason: str) -> MailboxRefused:
        return MailboxRefused(
            f"{self._folder.address} cannot create objects atomically: {reason}. Use OpenSSH's "
            "server and a folder on that machine's own disk, or a bucket"
        )


def _share_folder(path: str, above: Attributes) -> list[SftpRequest]:
    """In a group's folder, give a new one the same rights. Elsewhere the host's umask decides.

    The sticky bit is left out, because nodes delete each other's objects.
    """
    mode = stat.S_IMODE(above.mode) & ~stat.S_ISVTX | stat.S_IRWXU
    return [sftp.set_mode_and_group(path, mode, above.group)] if is_for_group(mode) else []


def _share_file(path: str, root: Attributes) -> list[SftpRequest]:
    mode = root.mode & 0o666 | 0o600
    return [sftp.set_mode_and_group(path, mode, root.group)] if is_for_group(root.mode) else []


def _is_file(reply: Reply) -> bool:
    return reply.attributes is not None and reply.attributes.is_file


def _collision(key: str) -> ValueError:
    return ValueError(
        f"mailbox key {key!r} collides with a folder, a file or a symbolic link on the host; use "
        "another key, or remove what is there"
    )
