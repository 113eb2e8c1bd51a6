"""The threads of a mailbox whose requests block."""

import threading
import time

import pytest
from tests.patterns.waiting import until

from gradientmail.utils import lanes
from gradientmail.utils.lanes import Lanes


def own_threads(name: str) -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name.startswith(f"{name}-")]


def test_idle_threads_end(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nobody closes a mailbox, and an evaluation may make one for each look."""
    monkeypatch.setattr(lanes, "IDLE_SECONDS", 0.05)
    pool = Lanes(8, "ending")
    gate = threading.Barrier(8)
    calls = [pool.submit(gate.wait, 60, bulk=number % 3 > 0) for number in range(7)]
    assert len(own_threads("ending")) >= 7
    assert sorted([gate.wait(60), *(call.result(60) for call in calls)]) == [*range(8)]
    until(lambda: own_threads("ending") == [])
    assert len(pool.submit(own_threads, "ending").result(60)) == 1


@pytest.mark.parametrize("bulk", [False, True])
def test_no_call_is_lost_to_a_thread_that_is_about_to_end(
    monkeypatch: pytest.MonkeyPatch, bulk: bool
) -> None:
    """Calls come just when the threads' patience ends."""
    monkeypatch.setattr(lanes, "IDLE_SECONDS", 0.002)
    pool = Lanes(2, "racing")
    for number in range(400):
        assert pool.submit(int, number, bulk=bulk).result(60) == number
        time.sleep(0.002 * (0.9 + number % 3 / 10))


def test_one_thread_stays_for_calls_that_come_when_python_starts_no_more(monkeypatch) -> None:
    def refuse(_):
        raise RuntimeError("can't create new thread at interpreter shutdown")

    monkeypatch.setattr(lanes, "IDLE_SECONDS", 0.01)
    monkeypatch.setattr(lanes, "LAST_IDLE", 6000, raising=False)
    pool = Lanes(4, "staying")
    assert pool.submit(int, 1).result(60) == 1
    time.sleep(0.2)
    monkeypatch.setattr(threading.Thread, "start", refuse)
    assert pool.submit(int, 2).result(60) == 2
    pool.shutdown()
