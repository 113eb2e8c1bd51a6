"""The exit ends background work where it holds no lock that a hook or a finalizer needs."""

import subprocess
import sys

import pytest

PROGRAM = """
import atexit, gc, logging, multiprocessing, os, sys, threading, time, gradientmail as gm
from gradientmail.patterns.shared_queue import shared_queue

loading, lock, outer = threading.Event(), threading.Lock(), threading.Lock()
{setup}

class Bar:
    def draw(self):  # as in tqdm, there is no ``try``
        lock.acquire()
        loading.set()
        time.sleep(0.01)
        lock.release()

    def __del__(self, lock=lock, write=os.write):
        with lock:
            write(1, b"closed")

def draws(_):
    while True:
        Bar.draw(None)
        time.sleep(1e-4)  # locks are not fair

def cleans_up_slowly(_):
    try:
        draws(_)
    finally:
        time.sleep(600)

def catches_everything(_):
    while True:
        try:
            draws(_)
        except:
            pass

def holds_another(_):
    outer.acquire()
    draws(_)

def leaves_a_with_block(_):
    other = globals()["lock"]
    loading.set()
    while True:
        with other:
            time.sleep(0.01)

sys.bar = Bar()
with shared_queue(dict(a=0), mailbox=gm.MemoryMailbox(), learner_id="a", load={load}):
    assert loading.wait(60)
    sys.exit(3)
"""


def outcome(setup="", load="draws"):
    command = [sys.executable, "-c", PROGRAM.format(setup=setup, load=load)]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    return ended.returncode, ended.stdout, ended.stderr


@pytest.mark.parametrize(
    "setup",
    [
        "lock = threading.Lock()",
        "lock = threading.RLock(); gc.freeze()",
        "lock = multiprocessing.Lock()",
        "logging.basicConfig(); lock = logging.root.handlers[0].lock",
        "atexit.register(lambda: Bar.draw(None))",
        "lock = multiprocessing.RLock()",
        "sys.monitoring.use_tool_id(4, 'a profiler'); threading.settrace(lambda *_: None)",
    ],
)
def test_any_kind_of_lock_is_free_for_a_finalizer(setup):
    assert outcome(setup) == (3, "closed", "")


@pytest.mark.parametrize(
    "load", ["cleans_up_slowly", "catches_everything", "holds_another", "leaves_a_with_block"]
)
def test_the_lock_is_free_however_the_work_ends(load):
    assert outcome(load=load) == (3, "closed", "")


READS = """
reading = threading.Event()
atexit.register(lambda: os.write(1, b"collides, " if reading.is_set() else b"alone, "))

def reads(_):
    try:
        reading.set()
        draws(_)
    finally:
        reading.clear()
"""


def test_the_load_of_a_closed_queue_ends_before_the_exit_hook_of_the_library_that_it_uses():
    assert outcome(READS, "reads") == (3, "alone, closed", "")


KEPT_OPEN = """
def items():
    box = gm.MemoryMailbox()
    with shared_queue(dict(a=1, b=2), mailbox=box, learner_id="a", load=int) as queue:
        yield from queue

sys.items = items()
next(sys.items)
"""


@pytest.mark.parametrize("system", ["", "gm.runtime.idle_threads.TASKS = '/no/such/folder'"])
def test_a_generator_may_keep_a_queue_open_until_the_interpreter_finalizes(system):
    assert outcome(system + KEPT_OPEN) == (3, "closed", "")


def test_such_a_generator_may_outlive_the_globals_of_our_modules():
    """Python clears the modules that something still refers to, as PyTorch does."""
    setup = "sys.kept = list(sys.modules.values())" + KEPT_OPEN.replace("sys.items", "batches")
    assert outcome(setup) == (3, "closed", "")


IN_A_HOOK = """
sys.unraisablehook = lambda ignored: None

class Faulty:
    __del__ = staticmethod(len)  # fails without running any Python code

def drops(_):
    faulty = Faulty()
    loading.set()
    while not is_watched:  # this loop has no safe point
        pass
    del faulty
    draws(_)

is_watched, set_events = False, sys.monitoring.set_events

def watch(*arguments):
    global is_watched
    set_events(*arguments)
    is_watched = True

sys.monitoring.set_events = watch
"""


def test_the_exit_is_not_raised_in_the_hook_for_ignored_errors():
    assert outcome(IN_A_HOOK, "drops") == (3, "closed", "")


def test_a_load_that_holds_a_lock_throughout_ends_before_the_hooks_too():
    locked = "file_lock = threading.Lock()\ndef locked(_):\n    with file_lock: reads(_)\n"
    assert outcome(READS + locked, "locked") == (3, "alone, closed", "")


CLOSED_BY_A_HOOK = """
import numpy
atexit.unregister = lambda _: None  # Python 3.14 runs a hook that another one has unregistered
session = gm.Session({"w": numpy.ones(2, "f")}, gm.MemoryMailbox())

@atexit.register
def close():
    session.close()
    session._host.limit_callbacks = lambda: os.write(1, b"abandoned, ")
"""


def test_a_session_that_an_exit_hook_closes_is_not_abandoned():
    assert outcome(CLOSED_BY_A_HOOK) == (3, "closed", "")


BY_HAND = """
guard = threading.Lock()
atexit.register(lambda: os.write(1, b"free, " if guard.acquire(timeout=5) else b"lost, "))

def by_hand(_):
    guard.acquire()
    loading.set()
    while threading.main_thread().is_alive():
        time.sleep(0.01)
    time.sleep(1.5)
    guard.release()
"""


def test_a_lock_that_is_released_by_hand_is_free_for_an_exit_hook():
    assert outcome(BY_HAND, "by_hand") == (3, "free, closed", "")


IN_FINALLY = """
def in_finally(_):
    loading.set()
    while True:
        lock.acquire()
        try:
            time.sleep(0.05)
        finally:
            lock.release()
"""


def test_a_release_in_finally_is_not_skipped():
    assert outcome(IN_FINALLY, "in_finally") == (3, "closed", "")


POOLED = """
pool = ["reader"]

def pooled(_):
    while True:
        reader = pool.pop()
        try:
            loading.set()
            time.sleep(0.2)
        finally:
            pool.append(reader)
        time.sleep(0)

atexit.register(lambda: os.write(1, f"{pool}, ".encode()))
"""


def test_the_cleanup_in_a_finally_block_is_not_skipped():
    assert outcome(POOLED, "pooled") == (3, "['reader'], closed", "")
