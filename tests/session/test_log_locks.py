"""Neither an exit nor ``close`` waits for a lock whose owner was interrupted."""

import logging
import subprocess
import sys

import numpy as np
import pytest

import gradientmail as gm

LOADING = """
import sys, time, gradientmail as gm
from gradientmail.patterns.shared_queue import shared_queue

def load(_):
    try:
        while True:
            loading.set()
            time.sleep(0.01)
    except SystemExit:  # as if it had come between ``acquire`` and its ``try``
        lock.acquire()
        raise

with shared_queue({"a": 0}, mailbox=gm.MemoryMailbox(), learner_id="a", load=load):
    assert loading.wait(60)
    sys.exit(3)
"""
START = """
import atexit, logging, multiprocessing, sys, threading
logging.basicConfig()
loading, lock = threading.Event(), logging.root.handlers[0].lock
"""
FINALIZER = "sys.last = type('', (), {'__del__': lambda _, lock=lock: lock.acquire()})()"
NEEDED_BY = {
    "logging.shutdown": "",
    "an exit hook": "lock = threading.Lock(); atexit.register(lock.acquire)",
    "a finalizer that logs": FINALIZER,
    "a finalizer after gc.freeze": f"import gc; gc.freeze(); {FINALIZER}",
    "a progress bar, for threads": f"lock = threading.RLock(); {FINALIZER}",
    "a progress bar, for processes": f"lock = multiprocessing.RLock(); {FINALIZER}",
}


@pytest.mark.parametrize("who", NEEDED_BY)
def test_a_lock_that_an_interrupted_load_has_taken_does_not_hold_up_the_exit(who):
    command = [sys.executable, "-c", START + NEEDED_BY[who] + LOADING]
    ended = subprocess.run(command, capture_output=True, timeout=60, check=False)
    assert (ended.returncode, ended.stderr) == (3, b"")


def test_a_signal_handler_that_interrupted_a_log_line_closes_and_loses_nothing(caplog):
    caplog.set_level(logging.DEBUG, "gradientmail")
    model, events = {"w": np.zeros(2, np.float32)}, []
    algorithm = gm.DiLoCo(20, 1, flush_on_close=True, outer_lr=1, outer_momentum=0)
    options = {"poll_interval": 0.01, "lease_every": 1, "lease_timeout": 20}
    callbacks = [gm.events.log_events, events.append]
    box = gm.MemoryMailbox()
    session = gm.Session(model, box, algorithm=algorithm, callbacks=callbacks, **options)
    model["w"] += 1
    session.step(samples=1)
    with caplog.handler.lock:
        session.close()
    assert model["w"].tolist() == [1, 1]
    assert sorted(caplog.messages) == sorted(map(str, events))
    assert caplog.messages[-1] == str(events[-1])
