"""A program keeps its exit status although a background thread is computing when it ends."""

import subprocess
import sys

import pytest

START = """
import sys, threading, time, torch, gradientmail as gm

class SlowToFree:  # keeps the interpreter finalizing until an operation has ended
    def __del__(self, sleep=time.sleep):
        sleep(0.3)

def compute(seconds):
    computing.set()
    ends = time.monotonic() + seconds
    while time.monotonic() < ends:
        torch.ones(2**20).exp_()

sys.slow, computing = SlowToFree(), threading.Event()
"""
# The whole merge would outlast the wait at exit, so it has to stop between two tensors.
MERGING = """
backend = gm.backend.TorchBackend()

class Slow(type(backend.device)):
    def encode_f4(self, values):
        compute(1.5)
        return super().encode_f4(values)

backend.device = Slow()
model = torch.nn.ParameterList([torch.zeros(2) for _ in range(100)])
algorithm = gm.DiLoCo(1, 1, delta_dtype="F4")
with gm.Session(model, gm.MemoryMailbox(), backend=backend, algorithm=algorithm) as session:
    session.step(samples=1)
    assert computing.wait(60)
    sys.exit(3)
"""
LOADING = """
from gradientmail.patterns.shared_queue import shared_queue

def items():  # the generator keeps the queue open until the program ends
    with shared_queue({"a": 1.5}, mailbox=gm.MemoryMailbox(), learner_id="a", load=compute):
        yield

next(kept := items())
assert computing.wait(60)
sys.exit(3)
"""
# The load outlasts both the block's wait and the exit's usual one.
LEFT_EARLY = """
import gradientmail.patterns.shared_queue

queues = sys.modules["gradientmail.patterns.shared_queue"]
queues.CLOSE_SECONDS = 0.1
with queues.shared_queue({"a": 7}, mailbox=gm.MemoryMailbox(), learner_id="a", load=compute):
    assert computing.wait(60)
sys.exit(3)
"""


@pytest.mark.parametrize("work", [MERGING, LOADING, LEFT_EARLY], ids=["merge", "load", "left"])
@pytest.mark.one_case
def test_an_exit_during_background_work_does_not_abort(work):
    line = [sys.executable, "-c", START + work]
    done = subprocess.run(line, capture_output=True, text=True, check=False, timeout=120)
    assert done.returncode == 3, done.stderr
