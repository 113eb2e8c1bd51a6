"""Translates operating system errors into the errors of a mailbox in a folder.

* An error in ``UNAVAILABLE`` becomes ``MailboxUnavailable``, so that the call is retried.
* An error in ``NAMING`` or ``CONFLICT`` becomes ``ValueError``: the folder cannot hold this key.
* Any other error stays an ``OSError`` with the same ``errno``. ``ADVICE`` is added to its message.
"""

import errno
import os
import shutil
from collections.abc import Generator
from contextlib import contextmanager, suppress

from gradientmail.errors import MailboxUnavailable
from gradientmail.mailbox.base import MAYBE_DAMAGED, Unreadable


def _codes(names: str) -> frozenset[int]:
    """The numbers of the named errors that exist on this platform."""
    return frozenset(getattr(errno, name) for name in names.split() if hasattr(errno, name))


UNAVAILABLE = _codes(
    "EIO ESTALE ENODEV ENXIO EREMOTEIO "  # the disk or the mount
    "EHOSTDOWN EHOSTUNREACH ENETDOWN ENETRESET ENETUNREACH ENOLINK ECOMM EPROTO "  # the network
    "ETIMEDOUT ENOTCONN ECONNREFUSED ECONNRESET ECONNABORTED ESHUTDOWN EPIPE "  # the connection
    "EAGAIN EBUSY EINTR ENOLCK"  # busy
)
"""Errors that mean that the disk, the mount or its server does not answer at the moment."""

NAMING = _codes("ENAMETOOLONG EILSEQ")
"""Errors for a key with a part that is too long, or has characters that the file system refuses."""

FORBIDDEN_BY_WINDOWS = '"*:<>?\\|'
"""The FUSE driver of exFAT answers ``ENOENT`` to a new name with one of these characters."""

CONFLICT = _codes("ENOTDIR EISDIR ELOOP")
"""Errors of a put that finds a file where it needs a folder, or a folder or link under its key."""

NOTHING_THERE = _codes("ENOENT ENOTDIR ELOOP ENXIO")
"""Errors of ``open`` for a name that is missing, lies below a file, or is a link or a socket."""

NEVER_THERE = NOTHING_THERE | {errno.ENAMETOOLONG}
"""Errors for a folder that does not or cannot exist."""

NO_HARD_LINKS = _codes("EPERM EACCES EOPNOTSUPP ENOTSUP ENOSYS EMLINK EINVAL ENOTTY")
"""If ``link`` raises one of these in a writable folder, the file system has no hard links."""

NO_FOLDER_FLUSH = _codes("EINVAL EOPNOTSUPP ENOTSUP ENOSYS EBADF ENOTTY")
"""Errors of ``fsync`` on a folder, from file systems that cannot flush one."""

MAYBE_FULL = _codes("EIO EPERM EEXIST ENOENT")
"""SFTP has no error for a full disk, so sshfs reports one of these instead."""
UNCOUNTED = (0, 10**9)
"""The totals of inodes of file systems that do not count them. The second is rclone's."""
SPARE_BYTES = 2**14
"""A put needs up to this much space for its folders."""

SHARE_RUN = "chgrp -R GROUP RUN/; chmod -R g+rwX RUN/; find RUN/ -type d -exec chmod g+s {} +"
"""The shell commands that give a group access to an existing run. The slashes follow a link."""
SHARE_ACL = "if ls -l shows a +, also run: setfacl -R -m g::rwX,d:g::rwx RUN/"
"""With an ACL, ``chmod`` changes only the mask, and the group keeps its rights."""

ADVICE = {
    errno.ENOSPC: "the file system is full: free space there, or move the run. If it has space, it "
    "may have too many files (df -i)",
    errno.EDQUOT: "the quota of space or of files is used up: free space, or raise it",
    errno.EFBIG: "a file of this size is not allowed there: raise the limit (ulimit -f)",
    errno.EROFS: "the file system is read-only: mount it for writing",
    errno.EACCES: "this user may not do that: check the folder's owner and permissions. For "
    "several users, the run's files need their common group, and its folders mode 2770: "
    f"{SHARE_RUN} ({SHARE_ACL})",
    errno.EPERM: "the file system does not allow it: check the folder's owner and attributes",
    errno.EBADMSG: "sshfs says this of a name that is too long: use a shorter key, unit id or "
    "barrier name. On other file systems, the file may be damaged",
    errno.EMFILE: "this process has too many files open: raise the limit (ulimit -n)",
    errno.ENFILE: "this machine has too many files open",
    errno.EOPNOTSUPP: "files can neither be linked nor renamed there, so that no object can be "
    "created once; if it is a bucket that is mounted as a folder, open the bucket itself: s3://...",
    **dict.fromkeys(
        (errno.ENOSYS, errno.EINVAL),
        "the file system lacks an operation or refuses the name: use another folder; if it is a "
        "bucket that is mounted as a folder, open the bucket itself: s3://...",
    ),
    errno.EXDEV: "a mailbox must lie in one file system: no mounts inside it. On one that cannot "
    "link between folders (AFS, pooled disks), use another folder or a bucket",
}


def translate(error: OSError, doing: str, path: str) -> Exception:
    """Return the error to raise instead of ``error``. ``doing`` is a verb, such as "reading"."""
    code = error.errno
    if code is None:
        return error
    reason = os.strerror(code)
    if code == errno.EIO and doing == "reading":
        return Unreadable(f"{doing} {path}: {reason}; {MAYBE_DAMAGED}")
    if code in UNAVAILABLE:
        return MailboxUnavailable(f"{doing} {path}: {reason}")
    if code == errno.ENAMETOOLONG:
        return ValueError(
            f"{doing} {path}: {reason}; use a shorter key, unit id or barrier name: most file "
            "systems allow 255 bytes of UTF-8 in one name"
        )
    if code in NAMING:
        return ValueError(
            f"{doing} {path}: {reason}; the file system refuses a character of this name, so use "
            "plain characters"
        )
    if code in CONFLICT:
        return ValueError(
            f"{doing} {path}: an object cannot share its name with a folder or a link; use another "
            "key or remove what is there. If the run's files are links, copy it with cp -RL"
        )
    if code == errno.EACCES and str(error.filename).startswith(path):
        path = str(error.filename)  # a listing may have failed in a subfolder
    advice = f"; {ADVICE[code]}" if code in ADVICE else ""
    if code == errno.EPERM and doing.startswith("deleting"):
        advice += ". A run deletes its old objects, so the mount must allow deleting"
    elif code == errno.EPERM and error.filename2 is not None:
        advice += ". The mount must allow renaming"
    return OSError(code, f"{reason} while {doing.removesuffix(' in')}{advice}", path)


@contextmanager
def translated(doing: str, path: str) -> Generator[None]:
    """Raise the translation of every ``OSError`` that leaves the block."""
    try:
        yield
    except OSError as error:
        raise translate(error, doing, path) from error


@contextmanager
def unless_full(folder: str, nbytes: int) -> Generator[None]:
    """Replace a vague error with ``ENOSPC`` if ``folder`` has no room for such a file."""
    try:
        yield
    except (OSError, MailboxUnavailable) as error:
        is_full = False
        if isinstance(error, MailboxUnavailable) or error.errno in MAYBE_FULL:
            with suppress(OSError):
                usage = shutil.disk_usage(folder)
                is_full = usage.total > 0 and usage.free < nbytes + SPARE_BYTES
                counts = os.statvfs(folder)
                is_full |= counts.f_files not in UNCOUNTED and counts.f_ffree == 0
        if is_full:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), folder) from error
        raise
