"""Sessions get their time from the test, not from what the machine has left."""

import pytest

from gradientmail.runtime.loop_thread import LoopThread
from gradientmail.session import host


@pytest.fixture(autouse=True)
def _patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy machine may need over 0.8 s to leave. Tests of hanging stores set their own limit."""
    monkeypatch.setattr(host, "ABANDON_SECONDS", 60.0)


@pytest.fixture
def one_closer(monkeypatch: pytest.MonkeyPatch) -> None:
    """The closer keeps its role while it lives, however slow the machine is."""
    monkeypatch.setattr("gradientmail.timing.waits.takeover", lambda _: 100.0)


@pytest.fixture
def threads_joined(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leaving waits for the session's threads, however slow the machine is."""
    stop = LoopThread.stop
    monkeypatch.setattr(LoopThread, "stop", lambda thread, seconds: stop(thread, 200 * seconds))
    monkeypatch.setattr("gradientmail.runtime.loop_thread.LAST_CALLS_SECONDS", 60.0)
