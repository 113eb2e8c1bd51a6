"""A program keeps its exit status although the node is computing when it ends."""

import subprocess
import sys

import pytest

START = """
import sys, threading, time, torch, gradientmail as gm

class SlowToFree:  # keeps the interpreter finalizing until an operation has ended
    def __del__(self, sleep=time.sleep):
        sleep(0.5)

sys.slow, armed, computing = SlowToFree(), False, threading.Event()
"""
MERGING = """
class Endless(gm.backend.TorchBackend):
    def array(self, *arguments):
        while armed and threading.current_thread().name.endswith("tensors-1"):
            computing.set()
            torch.ones(2**20).exp_()
        return super().array(*arguments)

model, options = torch.nn.Linear(2, 2), {"algorithm": gm.DiLoCo(1), "poll_interval": 0.01}
with gm.Session(model, gm.MemoryMailbox(), backend=Endless(), **options) as session:
    armed = True
    session.step(samples=1)
    assert computing.wait(60)
    sys.exit(3)
"""
LOADING = """
from gradientmail.patterns.shared_queue import shared_queue

def load(_):
    while True:
        computing.set()
        torch.ones(2**20).exp_()

with shared_queue({"a": 0}, mailbox=gm.MemoryMailbox(), learner_id="a", load=load):
    assert computing.wait(60)
    sys.exit(3)
"""
OPERATORS = LOADING.replace(
    "torch.ones(2**20).exp_()", "x = torch.ones(2**20)\n        while True: x * x"
)
INDEXING = OPERATORS.replace("x * x", "x[x > 0]")
SWALLOWED = LOADING.replace(
    "torch.ones(2**20).exp_()",
    """import weakref
        def spin(_):
            while True:
                torch.ones(2**20).exp_()
        thing = set()
        reference = weakref.ref(thing, spin)
        del thing
        spin(None)""",
)
STUBBORN = LOADING.replace(
    "torch.ones(2**20).exp_()",
    """try:
            while True:
                torch.ones(2**20).exp_()
        except:
            pass""",
)
EVALUATING = """
def evaluate(event):
    while isinstance(event, gm.events.RoundSeen):
        computing.set()
        torch.ones(2**20).exp_()

gm.host.EXIT_CALLBACKS_SECONDS = 0.1
options = {"algorithm": gm.DiLoCo(1), "poll_interval": 0.01, "callbacks": [evaluate] * 2}
with gm.Session(torch.nn.Linear(2, 2), gm.MemoryMailbox(), **options) as session:
    session.step(samples=1)
    assert computing.wait(60)
    sys.exit(3)
"""


@pytest.mark.parametrize(
    "work",
    [MERGING, LOADING, EVALUATING, OPERATORS, STUBBORN, INDEXING, SWALLOWED],
    ids=["merge", "load", "callback", "no calls", "a bare except", "indexing", "a weakref"],
)
def test_an_exit_during_background_work_does_not_abort(work):
    line = [sys.executable, "-c", START + work]
    done = subprocess.run(line, capture_output=True, text=True, check=False, timeout=120)
    assert (done.returncode, done.stderr) == (3, "")


COSTLY = """
class Costly:  # like thousands of tensors, each of which releases the GIL when it is freed
    def __del__(self, ones=torch.ones, now=time.monotonic):
        computing.set()
        ends = now() + 0.5
        while now() < ends:
            ones(2**20).exp_()

thread = gm.runtime.loop_thread.LoopThread("gradientmail-test")
"""
FREEING = {
    "an interrupted callback": EVALUATING.replace(
        "    while isi",
        "    held = isinstance(event, gm.events.RoundSeen) and Costly()\n    while isi",
    ),
    "a thread that has ended": """
local = threading.local()
thread.notify(lambda: setattr(local, "cache", Costly()))
thread.notify(thread.loop.stop)
assert computing.wait(60)
sys.exit(3)
""",
    "a second Ctrl-C": """
import signal
signal.signal(signal.SIGALRM, signal.default_int_handler)
quiet = gm.runtime.exiting._is_quiet
def interrupted():
    gm.runtime.exiting._is_quiet = quiet
    signal.raise_signal(signal.SIGALRM)
gm.runtime.exiting._is_quiet = interrupted
thread.notify(Costly); assert computing.wait(60); sys.exit(3)
""",
    "the loop": "thread.notify(Costly); assert computing.wait(60); sys.exit(3)",
    "abandoned work": """
begun, cancelled = threading.Event(), threading.Event()
future = thread.submit(thread.offload(lambda: (begun.set(), cancelled.wait(), Costly())))
assert begun.wait(60)
thread.stop(60)
cancelled.set()
assert computing.wait(60)
sys.exit(3)
""",
}


@pytest.mark.parametrize("who", FREEING)
def test_an_exit_while_tensors_are_freed_does_not_abort(who):
    line = [sys.executable, "-c", START + COSTLY + FREEING[who]]
    done = subprocess.run(line, capture_output=True, text=True, check=False, timeout=120)
    assert (done.returncode, done.stderr) == (3, "")
