"""A mailbox in a folder of another machine. Nodes on that machine open the folder itself."""

import os
import threading
import weakref
from collections.abc import Buffer, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from gradientmail.errors import MailboxUnavailable
from gradientmail.mailbox.base import POOLED_BYTES, Caution, check_size, flat, size_limit
from gradientmail.mailbox.description import StoreDescription
from gradientmail.mailbox.download import current_download
from gradientmail.mailbox.names import may_begin_a_key, name_of
from gradientmail.mailbox.parts import named_hash
from gradientmail.mailbox.ssh import sftp
from gradientmail.mailbox.ssh.address import SshAddress
from gradientmail.mailbox.ssh.connection import SshConnection
from gradientmail.mailbox.ssh.folder import RemoteFolder
from gradientmail.mailbox.ssh.pool import DEFAULT_LIMIT, ConnectionPool, Purpose
from gradientmail.mailbox.ssh.program import host_name
from gradientmail.mailbox.ssh.reading import list_folders, list_keys, read_object
from gradientmail.mailbox.ssh.striping import Striper
from gradientmail.mailbox.ssh.writing import Writer
from gradientmail.mailbox.url_text import url_of
from gradientmail.upgrade.checkpoints import pickled_ssh_mailbox
from gradientmail.utils.buffers import HOST
from gradientmail.utils.lanes import Lanes

CALLS_AT_ONCE = 64
NO_FSYNC = Caution(
    "fsync",
    "the host's SFTP server has no fsync, so a power loss there can damage the newest rounds",
    "connect to OpenSSH's server instead, or export the model from time to time",
)


@dataclass(frozen=True, slots=True)
class _OfProcess:
    """An ssh mailbox's threads and connections, which a forked child cannot inherit."""

    lanes: Lanes
    pool: ConnectionPool


class SshMailbox:
    """Objects as files on a host with OpenSSH. Safe from many processes, threads and event loops.

    ``open_mailbox`` makes one for an ``ssh://`` URL. Each process logs in several times with the
    program ``ssh``, and again after a connection has dropped.

    Raises ``MailboxUnavailable`` if the host does not answer, if its disk fails or is full, or if
    the folder has gone; a mailbox never makes it a second time. Raises ``MailboxRefused``, with
    advice, if ssh refuses the host's key or cannot log in without asking, if a permission is
    missing, or if the server cannot create once. Raises ``ValueError`` for the keys that
    ``FilesystemMailbox`` refuses.
    """

    def __init__(
        self, address: SshAddress, *, create: bool = True, connections: int = DEFAULT_LIMIT
    ) -> None:
        """Make the folder and test the server. During an outage, the first put does that.

        ``create=False`` is for readers: it does not connect yet, and a missing folder is empty.
        ``connections`` is the maximum for uploads, and that for downloads.
        """
        self.__setstate__((RemoteFolder(address), create, connections))
        if create:
            with suppress(MailboxUnavailable):
                self._folder.once_shared(self._writer.prepare, self._of_process().pool.get("short"))

    def __repr__(self) -> str:
        """The class, and the place of its objects."""
        return f"SshMailbox({self.address})"

    def describe_store(self) -> StoreDescription:
        """Say which host this is, as ssh's configuration resolves it."""
        return StoreDescription(find_host=partial(host_name, self.address))

    def __str__(self) -> str:
        """The mailbox's URL."""
        server = str(self.address).removesuffix(self.address.path)
        connections = self._limit != DEFAULT_LIMIT and self._limit
        return url_of(server, self.address.path, {"connections": connections})

    def __getstate__(self) -> tuple[RemoteFolder, bool, int]:
        """Pickle no connection."""
        return self._folder, self._creates, self._limit

    def __setstate__(self, state: tuple[RemoteFolder, bool, *tuple[int, ...]]) -> None:
        """Set the mailbox up without connecting."""
        self._folder, self._creates, self._limit = pickled_ssh_mailbox(state, DEFAULT_LIMIT)
        self.address = self._folder.address
        self._writer = Writer(self._folder, creates_root=self._creates)
        self._by_process: dict[int, _OfProcess] = {}

    async def put_if_absent(self, key: str, data: Buffer, /) -> bool:
        """Create ``key`` with ``data`` and flush it to the disk. Return False if the key exists."""
        abandoned = threading.Event()
        with flat(data) as view:
            purpose = "short" if view.nbytes < POOLED_BYTES else "upload"
            try:
                return await self._run(
                    purpose,
                    self._writer.put,
                    name_of("", key),
                    view[:],
                    self._striper("upload"),
                    abandoned,
                )
            finally:
                abandoned.set()

    async def get(self, key: str, /) -> Buffer | None:
        """The object, read-only. A large object's buffer is reused after its last view is gone."""
        allocate = current_download().take or HOST.take
        limit = size_limit.get()

        def take(nbytes: int) -> memoryview:
            check_size(key, nbytes, limit)
            return allocate(nbytes) if nbytes >= POOLED_BYTES else memoryview(bytearray(nbytes))

        abandoned = threading.Event()
        purpose = "download" if named_hash(key) else "short"
        read = partial(read_object, striper=self._striper("download"), abandoned=abandoned)
        try:
            found = await self._run(purpose, read, self._folder, name_of("", key), take)
        finally:
            abandoned.set()
        if found is None:
            return None
        return found.toreadonly() if found.nbytes >= POOLED_BYTES else bytes(found)

    async def list(self, prefix: str, /, *, after: str = "") -> Sequence[str]:
        """The keys of all regular files that start with ``prefix`` and are greater than ``after``.

        SFTP lists whole folders, whatever ``after`` is.
        """
        if not may_begin_a_key("", prefix):
            return ()
        return await self._run("short", list_keys, self._folder, prefix, after)

    async def delete(self, keys: Iterable[str], /) -> None:
        """Validate all ``keys``, then remove their objects and any folders left empty."""
        await self._run("short", self._writer.delete, [name_of("", key) for key in keys])

    async def remove_folders(self, names: Sequence[str], /) -> None:
        """Remove all unfinished writes, then the empty folders among ``names``; "" is the root."""
        await self._run("short", self._writer.remove_folders, names)

    async def folders(self, prefix: str, /) -> Sequence[str]:
        """The names of the folders directly in ``prefix``, which is empty or ends in ``/``."""
        if not may_begin_a_key("", prefix):
            return ()
        return await self._run("short", list_folders, self._folder, prefix)

    async def cautions(self) -> Sequence[Caution]:
        """A caution if the server cannot flush files to its disk."""
        extensions = await self._run("short", lambda connection: connection.extensions)
        return () if sftp.FSYNC in extensions else (NO_FSYNC,)

    async def _run[*A, T](
        self, purpose: Purpose, work: Callable[[SshConnection, *A], T], *arguments: *A
    ) -> T:
        """Call ``work`` with the connection for ``purpose``, on one of the mailbox's threads."""
        own = self._of_process()
        return await own.lanes.run(
            lambda: self._folder.once_shared(work, own.pool.get(purpose), *arguments),
            bulk=purpose != "short",
        )

    def _striper(self, purpose: Purpose) -> Striper:
        own = self._of_process()
        return Striper(own.pool, purpose, own.lanes)

    def _of_process(self) -> _OfProcess:
        process = os.getpid()
        if process not in self._by_process:
            own = _OfProcess(
                Lanes(CALLS_AT_ONCE, "gradientmail-ssh"), ConnectionPool(self.address, self._limit)
            )
            finalizer = weakref.finalize(self, own.pool.close)
            # At exit a session may still be leaving. Later, ssh ends when its input does.
            finalizer.atexit = False  # pyrefly: ignore[missing-attribute] - it is a property
            self._by_process.setdefault(process, own)  # another thread may have been quicker
        return self._by_process[process]
