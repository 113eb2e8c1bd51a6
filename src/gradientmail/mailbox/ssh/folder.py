"""An ssh mailbox's remote folder: its paths, whether it exists, and the errors of requests."""

import stat
import time
from collections.abc import Callable
from dataclasses import dataclass

from gradientmail.errors import MailboxRefused, MailboxUnavailable
from gradientmail.mailbox.filesystem.permissions import PAUSES_SECONDS
from gradientmail.mailbox.ssh import sftp
from gradientmail.mailbox.ssh.address import SshAddress
from gradientmail.mailbox.ssh.connection import SshConnection
from gradientmail.mailbox.ssh.sftp import Attributes, Reply, SftpRequest, SftpStatus


class Denied(MailboxRefused):
    """The user lacks a permission on the host."""


@dataclass(slots=True)
class RemoteFolder:
    """The root folder of an ssh mailbox, which maps keys to paths on the remote host.

    It notices if the folder disappears, and turns failed SFTP replies into errors. Thread-safe.
    """

    address: SshAddress
    root: Attributes | None = None
    """The root's attributes when it was last seen. Until then, a missing root is an empty store."""

    def path(self, key: str) -> str:
        """The path on the host of a key, or of a prefix."""
        return f"{self.address.path}/{key}"

    def look(self, connection: SshConnection, *requests: SftpRequest) -> list[Reply]:
        """Ask, and check in the same round trip that the root has not gone.

        Otherwise a disk that is not mounted would look like a run without objects.
        """
        was_seen = self.root is not None
        root, *replies = connection.ask(sftp.stat_target(self.address.path), *requests)
        self.check(root, "opening", "", SftpStatus.MISSING)
        self.root = root.attributes or self.root
        if was_seen and root.attributes is None:
            raise MailboxUnavailable(
                f"the mailbox folder {self.address} was deleted or is not mounted: restore it, "
                "and the run will continue. To start a new run there, restart all its processes"
            )
        return replies

    def once_shared[*A, T](self, work: Callable[[*A], T], *arguments: *A) -> T:
        """Call ``work``. If it is denied in a group-writable root, repeat it for a few seconds.

        Another user's node may be between creating a folder and giving the group access to it.
        """
        for pause in PAUSES_SECONDS:
            try:
                return work(*arguments)
            except Denied:
                if not (self.root and self.root.mode & stat.S_IWGRP):
                    raise
            time.sleep(pause)
        return work(*arguments)

    def check(self, reply: Reply, doing: str, key: str, *expected: SftpStatus) -> Reply:
        """Return ``reply`` if it is ``OK`` or ``expected``. ``doing`` is a verb, as "reading"."""
        status = reply.status
        if status is SftpStatus.OK or status in expected:
            return reply
        what = f"{doing} {self.address}/{key}"
        match status:
            case SftpStatus.DENIED:
                raise Denied(
                    f"{what}: permission denied; check the folder's owner and mode. A folder "
                    "below the home folder is written ssh://host/~/folder"
                )
            case SftpStatus.UNSUPPORTED:
                raise MailboxRefused(f"{what}: the server cannot do that; use OpenSSH's")
            case SftpStatus.INVALID:
                raise ValueError(f"{what}: a name is too long or invalid; use a shorter key")
            case SftpStatus.MISSING:
                raise MailboxUnavailable(f"{what}: a parent folder is missing")
            case _:
                raise MailboxUnavailable(
                    f"{what} has failed, and SFTP gives no reason; check that the disk has space "
                    "and can be written"
                )


def folders_above(key: str) -> list[str]:
    """The folders on the way to ``key``, from the top: ``a`` and ``a/b`` for ``a/b/c``."""
    parts = key.split("/")
    return ["/".join(parts[:count]) for count in range(1, len(parts))]
