"""A mailbox that fails in the ways in which an unattended run's does."""

import errno
import time

import numpy as np

import gradientmail as gm
from gradientmail.mailbox.wrapped import WrappedMailbox

STORE_FAULTS = ("outage", "full", "lost", "replaced")
IMPATIENT = {"poll_interval": 0.01, "lease_timeout": 1.0}
"""With these options, ``close`` gives up after a second or two."""
PATIENT = {"poll_interval": 0.01, "lease_timeout": 60.0}


class Unreliable(WrappedMailbox):
    def __init__(self, inner=None):
        super().__init__(inner or gm.MemoryMailbox())
        self.fault = None
        self.failed = 0
        self._ends_at = float("inf")

    def strike(self, fault):
        """A lost or replaced mailbox stays so. Other faults last until ``recover``."""
        if fault in ("lost", "replaced"):
            other = gm.MemoryMailbox()
            if fault == "replaced":
                gm.Session({"other": np.zeros(2, "f")}, other, callbacks=[]).close()
            self.inner = other
        else:
            self.fault = fault

    def recover(self, after_seconds=0.0):
        self._ends_at = time.monotonic() + after_seconds

    async def around(self, call, act):
        if time.monotonic() < self._ends_at:
            if self.fault == "outage":
                self.failed += 1
                raise gm.MailboxUnavailable("the host is down")
            if self.fault == "full" and call.operation == "put_if_absent":
                raise OSError(errno.ENOSPC, "No space left on device")
        return await act()


def leave_quickly(monkeypatch):
    """Shorten the waits for a store that does not come back."""
    monkeypatch.setattr("gradientmail.session.main_worker.ABANDON_SECONDS", 0.2)
    monkeypatch.setattr("gradientmail.session.main_worker.FAILURE_SECONDS", 0.0)
    monkeypatch.setattr("gradientmail.session.main_worker.LEAVE_SECONDS", 0.5)
    monkeypatch.setattr("gradientmail.session.main_worker.EVALUATION_SECONDS", 0.1)
    monkeypatch.setattr("gradientmail.mailbox.retrying.FIRST_DELAY_SECONDS", 0.02)
    monkeypatch.setattr("gradientmail.mailbox.retrying.LAST_DELAY_SECONDS", 0.1)
    monkeypatch.setattr("gradientmail.core.syncer.failures.LONGEST_SECONDS", 0.1)
