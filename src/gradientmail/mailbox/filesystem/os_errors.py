"""Translates the operating system's errors into those of a mailbox.

* An error in ``UNAVAILABLE`` becomes ``MailboxUnavailable``, so that the call is retried.
* An error in ``UNFIT_KEYS`` becomes ``ValueError``: the folder cannot hold this key.
* Any other error stays an ``OSError`` with the same ``errno``, and gains its ``ADVICE``.
"""

import errno
import os
from collections.abc import Generator
from contextlib import contextmanager

from gradientmail.errors import MailboxUnavailable
from gradientmail.mailbox.base import MAYBE_DAMAGED, Unreadable


def codes(names: str) -> frozenset[int]:
    """The numbers of the named errors that exist on this platform."""
    return frozenset(getattr(errno, name) for name in names.split() if hasattr(errno, name))


UNAVAILABLE = codes(
    "EIO ESTALE ENODEV ENXIO EREMOTEIO "  # the disk or the mount
    "EHOSTDOWN EHOSTUNREACH ENETDOWN ENETRESET ENETUNREACH ENOLINK ECOMM EPROTO "  # the network
    "ETIMEDOUT ENOTCONN ECONNREFUSED ECONNRESET ECONNABORTED ESHUTDOWN EPIPE "  # the connection
    "EAGAIN EBUSY EINTR ENOLCK"  # busy
)
"""Errors that mean that the disk, the mount or its server does not answer at the moment."""

NOTHING_THERE = codes("ENOENT ENOTDIR ELOOP ENXIO")
"""Errors of ``open`` for a name that is missing, lies below a file, or is a link or a socket."""

UNFIT_KEYS = {
    errno.ENAMETOOLONG: "use a shorter key, unit id or barrier name: the usual limit is 255 bytes",
    errno.EILSEQ: "the file system refuses a character of this name, so use plain characters",
    **dict.fromkeys(
        (errno.ENOTDIR, errno.EISDIR, errno.ELOOP),
        "an object cannot share its name with a folder or a link; use another key or remove what "
        "is there. If the run's files are links, copy it with cp -RL",
    ),
}

SHARE_RUN = (
    "give the run to this user (chown -R USER RUN/), or share it with a group (mode 2770): "
    "chgrp -R GROUP RUN/; chmod -R g+rwX RUN/; find RUN/ -type d -exec chmod g+s {} +"
)
ADVICE = {
    errno.ENOSPC: "free space there, or move the run",
    errno.EDQUOT: "free space or files there, or raise the quota",
    errno.EFBIG: "raise the limit on a file's size (ulimit -f)",
    errno.EMFILE: "raise the limit on open files (ulimit -n)",
    errno.EROFS: "mount it for writing",
    errno.EACCES: f"check the folder's owner and permissions: {SHARE_RUN}",
    errno.EPERM: "the mount must have space, and allow creating, renaming and deleting files",
    **dict.fromkeys(
        (errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL, errno.EXDEV),
        "use a folder on one local disk, NFS or SMB; if it is a mounted bucket, open the bucket "
        "itself: s3://...",
    ),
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
    if code in UNFIT_KEYS:
        return ValueError(f"{doing} {path}: {reason}; {UNFIT_KEYS[code]}")
    if code == errno.EACCES and str(error.filename).startswith(path):
        path = str(error.filename)  # a listing may have failed in a subfolder
    advice = f"; {ADVICE[code]}" if code in ADVICE else ""
    return OSError(code, f"{reason} while {doing}{advice}", path)


@contextmanager
def translated(doing: str, path: str) -> Generator[None]:
    """Raise the translation of every ``OSError`` that leaves the block."""
    try:
        yield
    except OSError as error:
        raise translate(error, doing, path) from error
