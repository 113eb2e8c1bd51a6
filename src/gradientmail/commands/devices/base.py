"""What the checks of a device share: their error, their sessions, and a way to keep it busy."""

import threading
import time
from typing import Any

from gradientmail.arithmetic import accelerator
from gradientmail.backend.torch.framework import torch
from gradientmail.events import Event, FeatureOff, ParametersNotFinite, TaskFailed
from gradientmail.mailbox.base import Mailbox
from gradientmail.session.session import Session

BUSY_SECONDS = 0.02
BUSY_WIDTH = 2048
"""A GPU needs much longer to multiply matrices of this width than the host needs to queue that."""
TIMED_PRODUCTS = 8


class _TrialSession(Session):
    """A session that is no node of the user's run, whatever the environment says."""

    _FOLLOWS_LAUNCH = False


class DeviceFault(Exception):
    """A check of ``doctor --device`` has failed; the message says how."""


class Workload:
    """Matrix products that keep a GPU's current stream busy, as a large model does.

    On an idle stream every kernel runs at once, so a missing wait between streams would go
    unnoticed. Only CUDA devices get any work, since sessions use streams on no other device.
    """

    def __init__(self, device: torch.device) -> None:
        """Measure how many products take ``BUSY_SECONDS``."""
        self._products = 0
        if device.type == "cuda":
            self._matrix = torch.ones(BUSY_WIDTH, BUSY_WIDTH).to(device)
            self._product = torch.empty_like(self._matrix)
            self._products = TIMED_PRODUCTS
            seconds = min(self._time() for _ in range(3))  # the first call loads the kernel
            self._products = max(round(TIMED_PRODUCTS * BUSY_SECONDS / seconds), 1)

    def enqueue(self) -> None:
        """Queue the products on the current stream, without waiting for them."""
        for _ in range(self._products):
            torch.mm(self._matrix, self._matrix, out=self._product)

    def _time(self) -> float:
        began = time.perf_counter()
        self.enqueue()
        self._product[0, 0].item()
        return time.perf_counter() - began


class Sessions:
    """Opens the sessions of one device check. Any thread, or any failure, can abort them all."""

    def __init__(self) -> None:
        self.failure = ""
        """The first problem that a session has reported."""
        self._opened: list[Session] = []
        self._is_aborted = threading.Event()

    def open(self, model: torch.nn.Module, mailbox: Mailbox, **options: Any) -> Session:
        """Make a session with these keyword arguments."""
        self.raise_if_aborted()
        session = _TrialSession(
            model, mailbox, poll_interval=0.02, callbacks=[self._note], scratch=None, **options
        )
        self._opened.append(session)
        return session

    def abort(self) -> None:
        """Make each session's next step, or a waiting one, raise ``SessionClosed``."""
        self._is_aborted.set()
        for session in self._opened:
            session.__exit__(BaseException, None, None)

    def raise_if_aborted(self) -> None:
        """Raise ``DeviceFault`` after ``abort``, to end work that uses no session."""
        if self._is_aborted.is_set():
            raise DeviceFault("the check was aborted")

    def _note(self, event: Event) -> None:
        """A session would retry or repair these problems, and so hide them."""
        if isinstance(event, TaskFailed):
            self.failure = self.failure or f"{event.task} failed: {event.error}"
            self.abort()
        elif isinstance(event, FeatureOff) and event.subject == accelerator.SUBJECT:
            self.failure = self.failure or event.detail
        elif isinstance(event, ParametersNotFinite):
            self.failure = self.failure or f"{', '.join(event.tensors)} became NaN or infinite"
            self.abort()
