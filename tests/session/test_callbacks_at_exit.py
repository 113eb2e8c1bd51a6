"""No callback keeps a program alive that ends with an error or an open session."""

import subprocess
import sys
import threading

import numpy as np
import pytest

import gradientmail as gm

PROGRAM = """
import logging, sys, threading, numpy, gradientmail as gm
logging.basicConfig(level="INFO")
gm.host.EXIT_CALLBACKS_SECONDS = {patience}
gm.host.ABANDON_SECONDS = {patience}
def callback(event):
    if isinstance(event, gm.events.NeverClosed):
        {reaction}
gm.Session(dict(w=numpy.ones(2, "f")), sys.argv[1], callbacks=[callback, gm.events.log_events])
sys.exit(7)
"""


def exit_code(folder, **parts):
    command = [sys.executable, "-c", PROGRAM.format(**parts), folder]
    return subprocess.run(command, capture_output=True, timeout=60, check=False).returncode


def test_a_callback_that_blocks(tmp_path):
    assert exit_code(tmp_path, reaction="threading.Event().wait()", patience=0.1) == 7


def test_a_log_that_is_closed_leaves_no_lease(tmp_path):
    assert exit_code(tmp_path, reaction="sys.stderr.close()", patience=30) == 7
    assert not [path for path in tmp_path.glob("leases/**/*") if path.is_file()]


def test_a_log_that_exits_on_a_warning_leaves_no_lease(tmp_path):
    program = """if True:
    import logging, sys, threading, numpy, gradientmail as gm
    gm.host.EXIT_CALLBACKS_SECONDS = gm.host.ABANDON_SECONDS = 30
    told = threading.Event()
    strict = logging.Handler()
    strict.emit = lambda record: sys.exit(9)
    logging.getLogger().addHandler(strict)
    def callback(event):
        if isinstance(event, gm.events.SnapshotPublished):
            told.set()
            raise KeyError
    session = gm.Session(dict(w=numpy.ones(2, "f")), sys.argv[1], callbacks=[callback])
    while not told.wait(0.01):
        session.step(samples=1)
    """
    command = [sys.executable, "-c", program, tmp_path]
    done = subprocess.run(command, capture_output=True, timeout=100, check=False)
    assert (done.returncode, done.stderr) == (0, b"")
    assert not [path for path in tmp_path.glob("leases/**/*") if path.is_file()]


@pytest.mark.parametrize("error", [KeyError, None])
def test_the_block_ends_although_a_callback_blocks(error, monkeypatch):
    monkeypatch.setattr(gm.host, "LEAVE_SECONDS", 0.01)
    monkeypatch.setattr(gm.host.Node, "patience", lambda _: 0.01)
    monkeypatch.setattr(gm.host, "EXIT_CALLBACKS_SECONDS", 0.1)
    monkeypatch.setattr(gm.host, "ABANDON_SECONDS", 0.01)
    blocked, released, on_main = threading.Event(), threading.Event(), []

    def callback(event):
        if threading.current_thread() is threading.main_thread():
            on_main.append(event)  # a real callback would block here too
        elif isinstance(event, gm.events.SnapshotPublished):
            blocked.set()
            released.wait(60)

    model, algorithm = {"w": np.ones(2, "f")}, gm.DiLoCo(1, 1)
    session = gm.Session(model, gm.MemoryMailbox(), algorithm=algorithm, callbacks=[callback])
    while not blocked.wait(0.01):
        session.step(samples=1)
    session.__exit__(error, None, None)
    released.set()
    session._host.thread.stop(60)
    assert on_main == []
