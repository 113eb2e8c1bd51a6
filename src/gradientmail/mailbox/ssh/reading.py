"""The blocking implementations of ``get`` and ``list`` over SFTP."""

import itertools
import threading
from collections.abc import Iterator, Sequence

from gradientmail.errors import MailboxUnavailable
from gradientmail.mailbox.base import Abandoned, is_key
from gradientmail.mailbox.filesystem.listing import SYSTEM_FOLDER, may_hold_keys
from gradientmail.mailbox.parts import named_hash
from gradientmail.mailbox.ssh import sftp
from gradientmail.mailbox.ssh.connection import SshConnection
from gradientmail.mailbox.ssh.folder import RemoteFolder
from gradientmail.mailbox.ssh.sftp import Attributes, SftpStatus
from gradientmail.mailbox.ssh.striping import Striper
from gradientmail.utils.buffers import Take

FOLDERS_AT_ONCE = 64
"""A listing keeps at most this many folders open. A server usually allows 1,024 open files."""
READS_OF_A_FOLDER = (2, 8, 32)
"""How often a folder is read in the first round trip, in the second, and in each later one."""


def read_object(
    connection: SshConnection,
    folder: RemoteFolder,
    key: str,
    take: Take,
    *,
    striper: Striper,
    abandoned: threading.Event,
) -> memoryview | None:
    """Read the regular file of ``key`` into a buffer from ``take``; None if there is none."""
    path = folder.path(key)
    opened, found = folder.look(connection, sftp.open_to_read(path), sftp.lstat(path))
    with connection.closing(opened) as handles:
        attributes = folder.check(found, "reading", key, SftpStatus.MISSING).attributes
        if attributes is None or not attributes.is_file or opened.status is SftpStatus.MISSING:
            return None
        folder.check(opened, "reading", key)
        size = attributes.size
        buffer = take(size)

        def read(connection: SshConnection, handle: bytes, offsets: Iterator[int]) -> None:
            to_request, requested = itertools.tee(offsets)
            reads = (sftp.read(handle, offset) for offset in to_request)
            replies = connection.stream(itertools.chain(reads, [sftp.fstat(handle)]))
            for offset, reply in zip(requested, replies, strict=False):
                if abandoned.is_set():
                    raise Abandoned
                data = folder.check(reply, "reading", key).data
                if len(data) != min(sftp.CHUNK_BYTES, size - offset):
                    raise MailboxUnavailable(f"{folder.address}/{key} has arrived only in part")
                buffer[offset : offset + len(data)] = data
            of_handle = next(replies).attributes
            if of_handle is None or of_handle.size != size:
                raise MailboxUnavailable(f"{folder.address}/{key} was replaced while it was read")

        if named_hash(key):
            striper.transfer(connection, handles[0], sftp.open_to_read(path), size, read)
        else:  # opened a second time, it could be another object
            read(connection, handles[0], iter(range(0, size, sftp.CHUNK_BYTES)))
        return buffer


def list_keys(
    connection: SshConnection, folder: RemoteFolder, prefix: str, after: str
) -> list[str]:
    """The keys as in ``Mailbox.list``. Folders of one depth are read together."""
    keys: list[str] = []
    pending = [prefix[: prefix.rfind("/") + 1]]
    while pending:
        bases = pending[:FOLDERS_AT_ONCE]
        del pending[:FOLDERS_AT_ONCE]
        for key, attributes in entries(connection, folder, bases):
            if not key.startswith(prefix) or not is_key(key):
                continue
            if attributes.is_folder and may_hold_keys(key + "/", after):
                pending.append(key + "/")
            elif attributes.is_file and key > after:
                keys.append(key)
    return sorted(set(keys))


def list_folders(connection: SshConnection, folder: RemoteFolder, prefix: str) -> list[str]:
    """The names of the folders directly in ``prefix``, without symbolic links."""
    found = entries(connection, folder, [prefix])
    paths = {path for path, attributes in found if attributes.is_folder and is_key(path)}
    return [path.removeprefix(prefix) for path in paths]


def entries(
    connection: SshConnection, folder: RemoteFolder, bases: Sequence[str]
) -> Iterator[tuple[str, Attributes]]:
    """The path from the root, and the attributes, of all that is in the folders ``bases``.

    Each base is empty or ends in ``/``. A folder that is missing has no entries.
    """
    opened = folder.look(connection, *(sftp.opendir(folder.path(base)) for base in bases))
    with connection.closing(*opened):
        unread: dict[str, bytes] = {}
        for base, reply in zip(bases, opened, strict=True):
            if reply.status is SftpStatus.OK:
                unread[base] = reply.data
            elif not (reply.status is SftpStatus.DENIED and SYSTEM_FOLDER.search(base)):
                folder.check(reply, "listing", base, SftpStatus.MISSING, SftpStatus.INVALID)
        counts = iter(READS_OF_A_FOLDER)
        while unread:
            asked = list(unread) * next(counts, READS_OF_A_FOLDER[-1])
            replies = connection.ask(*(sftp.readdir(unread[base]) for base in asked))
            for base, reply in zip(asked, replies, strict=True):
                if folder.check(reply, "listing", base, SftpStatus.END).status is SftpStatus.END:
                    unread.pop(base, None)
                else:
                    yield from ((base + name, found) for name, found in reply.entries())
