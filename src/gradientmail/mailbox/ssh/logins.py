"""Logs in to a host, one attempt at a time, and backs off after failures."""

import logging
import math
import time

from gradientmail.errors import MailboxRefused
from gradientmail.mailbox.ssh.address import SshAddress
from gradientmail.mailbox.ssh.connection import SshConnection
from gradientmail.mailbox.ssh.program import SshFailure, has_master

logger = logging.getLogger("gradientmail")

WAIT_SECONDS = 26.0
"""A login is reported as stalled after this many seconds. It continues, and may still succeed."""
RETRY_WAIT_SECONDS = 4.0
"""Callers wait this many seconds for a repeated login, and then get the previous failure."""
PAUSE_SECONDS = 1.0
"""The pause after the first failed login. It doubles up to ``MAX_DOUBLINGS`` times."""
MAX_DOUBLINGS = 3
REFUSED_FACTOR = 5
"""Pauses after a refusal are this many times longer. OpenSSH 9.8 charges an address five seconds
for each refused login, and blocks it when these penalties accumulate."""


class Logins:
    """Opens authenticated connections. Not thread-safe.

    A separate login is preferred, because it has its own TCP window and keepalives. If it fails,
    as on a host with two-factor login, the user's running ``ControlMaster`` is used instead.
    """

    def __init__(self, address: SshAddress) -> None:
        self._address = address
        self.uses_master = False
        """Whether new connections are sessions of the user's ``ControlMaster``."""
        self._pending: SshConnection | None = None
        self._failure: SshFailure | None = None
        self._doublings = 0
        self._retry_at = -math.inf

    def connect(self) -> SshConnection | SshFailure:
        """Return a new connection, or the reason why there is none yet."""
        if self._failure and time.monotonic() < self._retry_at:
            return self._failure
        connection = self._pending or SshConnection(self._address, uses_master=self.uses_master)
        self._pending = connection
        if not connection.wait_for_login(RETRY_WAIT_SECONDS if self._failure else WAIT_SECONDS):
            return self._failure or connection.stalled()
        self._pending = None
        if connection.failure is None:
            self._failure = None
            self._doublings = 0
            return connection
        self.uses_master = not self.uses_master and has_master(self._address)
        if self.uses_master:
            logger.info(
                "%s: a separate login has failed, so the running ControlMaster is used. "
                "`ControlPath none` in ~/.ssh/config prevents that",
                self._address,
            )
            return self.connect()
        self._back_off(connection.failure)
        return connection.failure

    def close(self) -> None:
        """Cancel the login that is in progress, if any."""
        if self._pending:
            self._pending.close()

    def _back_off(self, failure: SshFailure) -> None:
        pause = PAUSE_SECONDS * 2**self._doublings
        if failure.kind is MailboxRefused:
            pause *= REFUSED_FACTOR
        self._failure = failure
        self._retry_at = time.monotonic() + pause
        self._doublings = min(self._doublings + 1, MAX_DOUBLINGS)
