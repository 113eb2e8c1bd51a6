"""The system may hand a signal to any thread. That does not wake the main thread."""

import subprocess
import sys

PROGRAM = """
import signal, sys, threading, time, gradientmail as gm
from gradientmail.patterns.shared_queue import shared_queue

def load(_):
    time.sleep(0.5)
    signal.pthread_kill(threading.get_ident(), signal.SIGTERM)
    while True:
        time.sleep(0.01)

signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
with shared_queue({"a": 0}, mailbox=gm.MemoryMailbox(), learner_id="a", load=load) as items:
    next(items)
"""


def test_the_handler_runs_while_the_program_waits_for_an_item():
    assert (
        subprocess.run([sys.executable, "-c", PROGRAM], timeout=40, check=False).returncode == 143
    )
