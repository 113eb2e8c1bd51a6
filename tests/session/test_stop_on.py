"""A signal ends the loop, and the last steps reach the run."""

import asyncio
import json
import os
import signal
import threading
import time
from collections import Counter

import numpy as np
import pytest
from tests.forked import Forked, output_of
from tests.patterns.waiting import only_leases_expire_of
from tests.session.models import QUICK, Events, together

import gradientmail as gm
from gradientmail.events import GaveUp
from gradientmail.node import running_node
from gradientmail.patterns.shared_queue import shared_queue
from gradientmail.utils.clock import MonotonicClock
from gradientmail.verification import verify

TERM = signal.SIGTERM
FRAGMENTS = 4


@pytest.fixture(autouse=True)
def earlier():
    """The signals that have reached the program's own handler."""
    got = []
    before = signal.signal(TERM, lambda number, _: got.append(number))
    yield got
    signal.signal(TERM, before)


def arrays():
    return {name: np.zeros(4, "f4") for name in "abcd"}


def joined(box, name="a", model=None, **options):
    return gm.Session(model or arrays(), box, learner_id=name, **QUICK | options)


def train(session, model, steps=1):
    for _ in range(steps):
        for array in model.values():
            array[:] += 0.01
        session.step(samples=1)


def merged(box, name):
    """By fragment, the learner's steps in all commits."""
    steps = [0] * FRAGMENTS
    for key in asyncio.run(box.list("rounds/")):
        record = json.loads(bytes(asyncio.run(box.get(key))))
        own = (part["steps"] for part in record["participants"] if part["learner"] == name)
        steps[record["fragment"]] += sum(own)
    return steps


def test_a_signal_flushes_even_a_run_that_does_not(earlier):
    box = gm.MemoryMailbox()
    model = arrays()
    with joined(box, model=model, algorithm=gm.DiLoCo(400, FRAGMENTS), stop_on=[TERM]) as session:
        train(session, model, 7)
        assert (session.stopping, session.stop_signal) == (False, None)
        signal.raise_signal(TERM)
        assert session.stopping
    assert merged(box, "a") == [7] * FRAGMENTS
    assert (session.stop_signal, earlier) == (TERM, [])
    signal.raise_signal(TERM)
    assert earlier == [TERM]


def test_others_merge_the_last_steps_of_a_node_that_could_not_wait(monkeypatch):
    monkeypatch.setattr(running_node, "AFTER_SIGNAL_SECONDS", 1e9)
    box = gm.MemoryMailbox()
    model = arrays()
    other = arrays()
    heard = Events()

    def end_the_wait(event):
        heard(event)
        if len(heard.of(gm.events.SnapshotPublished)) == FRAGMENTS:
            monkeypatch.setattr(running_node, "AFTER_SIGNAL_SECONDS", 0.0)

    with joined(box, "b", other, algorithm=gm.DiLoCo(400, FRAGMENTS, quorum_size=2)) as stays:
        with joined(box, "a", model, stop_on=[TERM], callbacks=[end_the_wait]) as session:
            train(session, model, 7)
            signal.raise_signal(TERM)
        assert heard.of(GaveUp)[0].rounds == (0, 1, 2, 3)
        assert not asyncio.run(verify(box)).violations
        while stays.rounds_seen < FRAGMENTS - 1:
            train(stays, other)
            time.sleep(0.001)
    assert merged(box, "a") == [7] * FRAGMENTS


def test_a_signal_ends_a_step_that_waits(monkeypatch):
    monkeypatch.setattr(running_node, "AFTER_SIGNAL_SECONDS", 0.0)
    box = gm.MemoryMailbox()
    model = arrays()
    algorithm = gm.DiLoCo(1, 1, overlap_steps=0, quorum_size=2)
    with joined(box, "b", algorithm=algorithm), joined(box, "a", model, stop_on=[TERM]) as session:
        threading.Timer(0.1, os.kill, (os.getpid(), TERM)).start()
        train(session, model)
        assert session.stopping


@pytest.mark.parametrize(("timeout", "waited"), [(15, 12), (120, 115)])
def test_stop_timeout_counts_from_the_signal(timeout, waited, monkeypatch):
    box = gm.MemoryMailbox()
    model = arrays()
    heard = Events()
    now = MonotonicClock.now
    options = {"stop_on": [TERM], "stop_timeout": timeout, "callbacks": [heard]}
    with joined(box, model=model, algorithm=gm.DiLoCo(400, FRAGMENTS), **options) as session:
        train(session, model)
        with monkeypatch.context() as patch:  # the checkpoint has taken all the time
            here = threading.current_thread()
            patch.setattr(
                MonotonicClock,
                "now",
                lambda self: now(self) - waited * (threading.current_thread() is here),
            )
            signal.raise_signal(TERM)
        signal.raise_signal(TERM)
    assert [(event.waited_seconds, event.signalled) for event in heard.of(GaveUp)] == [
        (waited, True)
    ]


def test_sessions_share_a_signal_and_may_end_in_any_order_on_any_thread(earlier):
    own = signal.getsignal(TERM)
    with joined(gm.MemoryMailbox()):
        assert signal.getsignal(TERM) is own
    first, second, third = (joined(gm.MemoryMailbox(), stop_on=[TERM]) for _ in range(3))
    first.close()
    signal.raise_signal(TERM)
    assert [session.stopping for session in (first, second, third)] == [False, True, True]
    together(second.close, third.close)
    assert earlier == []
    signal.raise_signal(TERM)
    assert earlier == [TERM]
    assert signal.getsignal(TERM) is own


def test_a_forked_child_dies_of_the_signal():
    code = """
import os, signal, warnings, numpy, gradientmail as gm
warnings.simplefilter("ignore")
with gm.Session({"w": numpy.zeros(2, "f4")}, gm.MemoryMailbox(), stop_on=[signal.SIGTERM]):
    if not os.fork():
        signal.raise_signal(signal.SIGTERM)
        os._exit(0)
    print(os.waitstatus_to_exitcode(os.wait()[1]))
"""
    assert output_of(code) == f"{-TERM}\n"


def test_unusable_signals_are_refused_before_joining():
    box = gm.MemoryMailbox()
    for wrong in (TERM, ["SIGTERM"], [signal.SIGKILL]):
        with pytest.raises((TypeError, ValueError), match="stop_on"):
            joined(box, stop_on=wrong)
    with pytest.raises(ValueError, match="stop_timeout"):
        joined(box, stop_timeout=-1)
    with pytest.raises(ValueError, match="main thread"):
        together(lambda: joined(box, stop_on=[TERM]))
    assert list(asyncio.run(box.list(""))) == []


UNITS = {f"u{number}": number for number in range(24)}


def worker(folder, name):
    """Prints each finished unit. Until the file ``go`` exists, its second one never ends."""
    model = arrays()
    steps = 0
    algorithm = gm.DiLoCo(40, FRAGMENTS)
    options = {"lease_timeout": 1.0, "lease_every": 0.2, "carry": 1.0, "stop_on": [TERM]}
    node = {"mailbox": folder / "run", "learner_id": name}
    with (
        only_leases_expire_of("a", "b"),
        joined(folder / "run", name, model, algorithm=algorithm, **options) as session,
        shared_queue(UNITS, load=int, prefetch=2, **node) as units,
    ):
        for count, unit in enumerate(units):
            ends = steps + 5
            go = folder / "go"
            while not session.stopping and (steps < ends or (count and not go.exists())):
                train(session, model)
                steps += 1
                time.sleep(0.02)
            if not session.stopping:
                print(unit, flush=True)
    (folder / name).write_text(str(steps))


@pytest.mark.full_size
def test_four_nodes_finish_a_queue_through_a_sigterm_and_two_sigkills(tmp_path):
    box = gm.FilesystemMailbox(tmp_path / "run")
    with (
        Forked(worker, tmp_path, "a") as a,
        Forked(worker, tmp_path, "b") as b,
        Forked(worker, tmp_path, "c") as c,
        Forked(worker, tmp_path, "d") as d,
    ):
        d.until(lambda: len(list(tmp_path.glob("run/queue/done/*"))) == 4)
        d.until(lambda: all(merged(box, "c")))
        a.kill()
        b.kill()
        c.send_signal(TERM)
        assert c.wait() == 0
        (tmp_path / "go").touch()
        assert d.wait() == 0
        finished = Counter(int(unit) for process in (a, b, c, d) for unit in process.stdout.split())
    assert finished.keys() == set(UNITS.values())
    assert merged(box, "c") == [int((tmp_path / "c").read_text())] * FRAGMENTS
