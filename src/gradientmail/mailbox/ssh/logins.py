"""Logs in to a host, one attempt at a time, and backs off after failures."""

import logging
import math
import time

from gradientmail.errors import MailboxRefused
from gradientmail.mailbox.ssh.address import SshAddress
from gradientmail.mailbox.ssh.connection import SshConnection
from gradientmail.mailbox.ssh.program import SshFailure, has_master

logger = logging.getLogger("gradientmail")

WAIT_SECONDS = 25.0
"""A login is reported as stalled after this many seconds. It continues, and may still succeed."""
SEPARATE_SECONDS = 20.0
"""A separate login gets this many of those seconds before a running master is used instead."""
RETRY_WAIT_SECONDS = 4.0
"""Callers wait this many seconds for a repeated login, and then get the previous failure."""
PAUSE_SECONDS = 1.0
"""The pause after the first failed login. It doubles up to ``MAX_DOUBLINGS`` times."""
MAX_DOUBLINGS = 3
REFUSED_FACTOR = 5
"""Pauses after a refusal are this many times longer. OpenSSH 9.8 charges an address five seconds
for each refused login, and blocks it when these penalties accumulate."""


class Logins:
    """Opens authenticated ssh connections to one host. Not thread-safe.

    A separate login is preferred, because it has its own TCP window and keepalives. If it fails or
    stalls, as on a host with two-factor login, the user's running ``ControlMaster`` is used.
    """

    def __init__(self, address: SshAddress) -> None:
        self._address = address
        self.uses_master = False
        """Whether new connections are sessions of the user's ``ControlMaster``."""
        self._pending: SshConnection | None = None
        self._began_at = 0.0
        """When the pending login began, including a separate attempt that it has replaced."""
        self._failure: SshFailure | None = None
        self._doublings = 0
        self._retry_at = -math.inf

    def connect(self) -> SshConnection | SshFailure:
        """Return a new connection, or the reason why there is none yet."""
        if self._failure and time.monotonic() < self._retry_at:
            return self._failure
        if self._pending is None:
            self._pending = SshConnection(self._address, uses_master=self.uses_master)
            self._began_at = time.monotonic()
        deadline = self._began_at + (RETRY_WAIT_SECONDS if self._failure else WAIT_SECONDS)
        if not self.uses_master:
            self._pending = self._separate_or_shared(self._pending, deadline)
        connection = self._pending
        if not connection.wait_for_login(deadline - time.monotonic()):
            return self._failure or connection.stalled(time.monotonic() - self._began_at)
        self._pending = None
        if connection.failure is None:
            self._failure = None
            self._doublings = 0
            return connection
        self.uses_master = False
        self._back_off(connection.failure)
        return connection.failure

    def close(self) -> None:
        """Cancel the login that is in progress, if any."""
        if self._pending:
            self._pending.close()

    def _separate_or_shared(self, separate: SshConnection, deadline: float) -> SshConnection:
        """Wait for a separate login. If it fails or is overdue, turn to any running master."""
        overdue_at = self._began_at + SEPARATE_SECONDS
        if separate.wait_for_login(min(overdue_at, deadline) - time.monotonic()):
            is_useless = separate.failure is not None
        else:
            is_useless = time.monotonic() >= overdue_at
        if not (is_useless and has_master(self._address)):
            return separate
        logger.info(
            "%s: a separate login has failed or stalled, so the running ControlMaster is used. "
            "`ControlPath none` in ~/.ssh/config prevents that",
            self._address,
        )
        separate.close()
        self.uses_master = True
        return SshConnection(self._address, uses_master=True)

    def _back_off(self, failure: SshFailure) -> None:
        pause = PAUSE_SECONDS * 2**self._doublings
        if failure.kind is MailboxRefused:
            pause *= REFUSED_FACTOR
        self._failure = failure
        self._retry_at = time.monotonic() + pause
        self._doublings = min(self._doublings + 1, MAX_DOUBLINGS)
