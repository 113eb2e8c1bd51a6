"""Pools ssh connections: one for each kind of request, and more if one cannot fill the link."""

import itertools
import logging
import math
import os
import threading
import time
from contextlib import suppress
from typing import Literal

from gradientmail.errors import MailboxRefused
from gradientmail.mailbox.ssh.address import SshAddress
from gradientmail.mailbox.ssh.connection import SshConnection
from gradientmail.mailbox.ssh.logins import Logins
from gradientmail.mailbox.ssh.program import SshFailure

logger = logging.getLogger("gradientmail")

DEFAULT_LIMIT = 8
"""The most connections in each direction. Eight windows hold a gigabit link at 100 ms."""
GROWTH_PAUSE_SECONDS = 300.0
"""After an additional connection has failed, no other is opened for this many seconds."""

type Purpose = Literal["short", "upload", "download"]


class ConnectionPool:
    """The ssh connections of one mailbox in one process. Thread-safe.

    Each ``Purpose`` has its own, so that neither a heartbeat nor a download waits behind an upload.
    If the server allows fewer, purposes share a connection.
    """

    def __init__(self, address: SshAddress, limit: int) -> None:
        """Connect to nothing yet. Each direction gets at most ``limit`` connections."""
        self._limit = limit
        self._address = address
        self._process = os.getpid()
        self._logins = Logins(address)
        self._logging_in = threading.Lock()
        self._first: dict[Purpose, SshConnection] = {}
        self._growing = threading.Lock()
        self._additional: dict[Purpose, list[SshConnection]] = {}
        self._may_grow_at = -math.inf
        self._turns = {"upload": itertools.count(), "download": itertools.count()}

    def get(self, purpose: Purpose) -> SshConnection:
        """A connection for ``purpose``. Raises the error of the login if there is none."""
        first = self._live(purpose) or self._log_in(purpose)
        if purpose == "short":
            return first
        ready = self.ready(purpose) or [first]
        return ready[next(self._turns[purpose]) % len(ready)]

    def ready(self, purpose: Purpose) -> list[SshConnection]:
        """All connections that can transfer for ``purpose`` now. It waits for no login.

        If ssh's window limits each of them, as many again begin to log in.
        """
        first = self._live(purpose)
        if first is None:
            return []
        with self._growing:
            additional = self._additional.setdefault(purpose, [])
            if any(connection.failure for connection in additional):
                self._may_grow_at = time.monotonic() + GROWTH_PAUSE_SECONDS
                additional[:] = [connection for connection in additional if not connection.failure]
            connections = [first, *additional]
            if all(connection.window.is_full for connection in connections):
                self._grow(purpose, min(2 * len(connections), self._limit))
        return [connection for connection in connections if connection.is_ready]

    def close(self) -> None:
        """End all connections, except in a forked child, which shares them with its parent."""
        if os.getpid() == self._process:
            self._logins.close()
            for connection in itertools.chain(self._first.values(), *self._additional.values()):
                connection.close()

    def _live(self, purpose: Purpose) -> SshConnection | None:
        connection = self._first.get(purpose)
        return connection if connection and connection.is_ready else None

    def _log_in(self, purpose: Purpose) -> SshConnection:
        with self._logging_in:
            outcome = self._live(purpose) or self._logins.connect()
            if not isinstance(outcome, SshFailure):
                self._first[purpose] = outcome
                return outcome
            for other in reversed(self._first.values()):  # that of the heartbeats comes last
                if other.is_ready:
                    return other
        raise outcome.kind(outcome.message)

    def _grow(self, purpose: Purpose, total: int) -> None:
        additional = self._additional[purpose]
        missing = total - 1 - len(additional)
        # A master has ten sessions by default, and the user's terminals need some of them.
        if not missing or self._logins.uses_master or time.monotonic() < self._may_grow_at:
            return
        logger.info(
            "%s: ssh's window limits the %ss, so they get %d connections. "
            "`?connections=N` in the address sets the maximum",
            self._address,
            purpose,
            total,
        )
        self._may_grow_at = time.monotonic() + GROWTH_PAUSE_SECONDS
        with suppress(OSError, RuntimeError, MailboxRefused):  # no process or thread can start
            additional.extend(SshConnection(self._address) for _ in range(missing))
            self._may_grow_at = -math.inf
