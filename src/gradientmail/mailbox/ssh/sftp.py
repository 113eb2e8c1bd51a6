"""The packets of SFTP that a mailbox needs: version 3, and two extensions of OpenSSH.

A packet is its length, its kind, its number and its fields. Numbers are big-endian, and a string
follows its length. The functions that are named after system calls each make one request.
"""

import stat
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum
from io import IOBase

HELLO = struct.pack(">IBI", 5, 1, 3)
"""The client's first packet, which asks for version 3."""
HARD_LINK = "hardlink@openssh.com"
FSYNC = "fsync@openssh.com"
CHUNK_BYTES = 2**15
"""Every server reads or writes this many bytes in one request."""
MAX_PACKET_BYTES = 2**18

_HEADER = struct.Struct(">IBI")
_VERSION = 2
_STATUS = 101
_ATTRIBUTES = 105
# Flags that say which attributes follow.
_SIZE = 1
_OWNERS = 2
_MODE = 4
_TIMES = 8
_EXTENDED = 2**31
_SAME_USER = 2**32 - 1


class NotSftp(Exception):
    """The other side has sent something that is not the expected packet."""


class SftpStatus(IntEnum):
    """The status code of an SFTP reply. The comments give the errors that OpenSSH maps to each."""

    OK = 0
    END = 1
    MISSING = 2  # ENOENT, ENOTDIR, ELOOP
    DENIED = 3  # EACCES, EPERM
    FAILURE = 4  # all others, such as EEXIST, ENOSPC and EIO
    INVALID = 5  # ENAMETOOLONG, EINVAL
    UNSUPPORTED = 8  # ENOSYS


@dataclass(frozen=True, slots=True)
class Attributes:
    """What ``stat`` says of a file or a folder."""

    size: int
    group: int
    mode: int
    modified: int

    @property
    def is_file(self) -> bool:
        """Whether it is a regular file."""
        return stat.S_ISREG(self.mode)

    @property
    def is_folder(self) -> bool:
        """Whether it is a folder."""
        return stat.S_ISDIR(self.mode)


# Requests


@dataclass(frozen=True, slots=True)
class SftpRequest:
    """An SFTP request packet, before the connection gives it a request number."""

    kind: int
    fields: bytes
    data: bytes | memoryview = b""
    """The bytes of a write, which follow the fields."""

    def pieces(self, number: int) -> tuple[bytes, bytes, bytes | memoryview]:
        """The packet's bytes."""
        length = 5 + len(self.fields) + len(self.data)
        return _HEADER.pack(length, self.kind, number % 2**32), self.fields, self.data


def open_to_read(path: str) -> SftpRequest:
    """Open a file, or a folder that is to be flushed. The reply has a handle."""
    return SftpRequest(3, _string(path) + struct.pack(">II", 0x01, 0))


def open_new(path: str) -> SftpRequest:
    """Open with ``O_WRONLY | O_CREAT | O_EXCL``. The reply has a handle."""
    return SftpRequest(3, _string(path) + struct.pack(">II", 0x02 | 0x08 | 0x20, 0))


def open_to_write(path: str) -> SftpRequest:
    """Open an existing file with ``O_WRONLY``. The reply has a handle."""
    return SftpRequest(3, _string(path) + struct.pack(">II", 0x02, 0))


def close(handle: bytes) -> SftpRequest:
    """Close a handle. Do so only once: the server gives it out again."""
    return SftpRequest(4, _string(handle))


def read(handle: bytes, offset: int) -> SftpRequest:
    """Read a chunk, or what is left of the file."""
    return SftpRequest(5, _string(handle) + struct.pack(">QI", offset, CHUNK_BYTES))


def write(handle: bytes, offset: int, data: memoryview) -> SftpRequest:
    """Write at most a chunk."""
    return SftpRequest(6, _string(handle) + struct.pack(">QI", offset, len(data)), data)


def lstat(path: str) -> SftpRequest:
    """Ask for attributes, without following a link at ``path``."""
    return SftpRequest(7, _string(path))


def set_mode_and_group(path: str, mode: int, group: int) -> SftpRequest:
    """Do ``chmod`` and ``chgrp``. OpenSSH does each even if the other fails."""
    return SftpRequest(
        9, _string(path) + struct.pack(">4I", _OWNERS | _MODE, _SAME_USER, group, mode)
    )


def opendir(path: str) -> SftpRequest:
    """Open a folder that is to be listed. The reply has a handle."""
    return SftpRequest(11, _string(path))


def readdir(handle: bytes) -> SftpRequest:
    """Ask for the next entries. OpenSSH sends up to 100, and ``END`` after the last."""
    return SftpRequest(12, _string(handle))


def unlink(path: str) -> SftpRequest:
    """Remove a file."""
    return SftpRequest(13, _string(path))


def mkdir(path: str) -> SftpRequest:
    """Make a folder."""
    return SftpRequest(14, _string(path) + struct.pack(">I", 0))


def rmdir(path: str) -> SftpRequest:
    """Remove a folder if it is empty."""
    return SftpRequest(15, _string(path))


def stat_target(path: str) -> SftpRequest:
    """Ask for attributes, and follow links."""
    return SftpRequest(17, _string(path))


def fstat(handle: bytes) -> SftpRequest:
    """Ask for the attributes of an open file."""
    return SftpRequest(8, _string(handle))


def link(source: str, target: str) -> SftpRequest:
    """Give a file a second name. It fails if something has that name."""
    return SftpRequest(200, _string(HARD_LINK) + _string(source) + _string(target))


def fsync(handle: bytes) -> SftpRequest:
    """Flush an open file or folder to the disk."""
    return SftpRequest(200, _string(FSYNC) + _string(handle))


def _string(value: str | bytes) -> bytes:
    data = value.encode(errors="surrogateescape") if isinstance(value, str) else value
    return struct.pack(">I", len(data)) + data


# Replies


@dataclass(frozen=True, slots=True)
class Reply:
    """The SFTP server's reply packet to one request."""

    kind: int
    fields: bytes

    @property
    def status(self) -> SftpStatus:
        """``OK`` also for a reply that has a result."""
        code = int.from_bytes(self.fields[:4]) if self.kind == _STATUS else SftpStatus.OK
        return SftpStatus(code) if code in SftpStatus else SftpStatus.FAILURE

    @property
    def data(self) -> bytes:
        """The handle that was opened, or the bytes that were read."""
        return _Fields(self.fields).string()

    @property
    def attributes(self) -> Attributes | None:
        """The attributes that were asked for; None if the request has failed."""
        return _Fields(self.fields).attributes() if self.kind == _ATTRIBUTES else None

    def entries(self) -> Iterator[tuple[str, Attributes]]:
        """The names and attributes that ``readdir`` has found. Links are not followed."""
        fields = _Fields(self.fields)
        for _ in range(fields.number()):
            name = fields.text()
            fields.string()  # a line as of ``ls -l``
            yield name, fields.attributes()


def read_extensions(stream: IOBase) -> frozenset[str]:
    """Read the answer to ``HELLO``, and return the names of the server's extensions."""
    reply = read_reply(stream, 3)  # the version stands in the place of the number
    if reply.kind != _VERSION:
        raise NotSftp(reply.fields[:40])
    fields = _Fields(reply.fields)
    names: set[str] = set()
    while fields.offset < len(reply.fields):
        names.add(fields.text())
        fields.string()  # the extension's version
    return frozenset(names)


def read_reply(stream: IOBase, number: int) -> Reply:
    """Read the next packet, which must have this number. Raises ``EOFError`` at the end."""
    header = _read(stream, _HEADER.size)
    length, kind, found = _HEADER.unpack(header)
    if found != number % 2**32 or not 5 <= length <= MAX_PACKET_BYTES:
        raise NotSftp(header)
    return Reply(kind, _read(stream, length - 5))


def _read(stream: IOBase, nbytes: int) -> bytes:
    data = stream.read(nbytes)
    if len(data) < nbytes:
        raise EOFError
    return data


class _Fields:
    """Parses the fields of an SFTP packet, one after another."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self.offset = 0

    def number(self, nbytes: int = 4) -> int:
        return int.from_bytes(self._next(nbytes))

    def string(self) -> bytes:
        return self._next(self.number())

    def text(self) -> str:
        return self.string().decode(errors="surrogateescape")

    def attributes(self) -> Attributes:
        flags = self.number()
        size = self.number(8) if flags & _SIZE else 0
        _, group = (self.number(), self.number()) if flags & _OWNERS else (0, 0)
        mode = self.number() if flags & _MODE else 0
        _, modified = (self.number(), self.number()) if flags & _TIMES else (0, 0)
        for _ in range(2 * self.number() if flags & _EXTENDED else 0):
            self.string()
        return Attributes(size, group, mode, modified)

    def _next(self, nbytes: int) -> bytes:
        start = self.offset
        self.offset += nbytes
        return self._data[start : self.offset]
