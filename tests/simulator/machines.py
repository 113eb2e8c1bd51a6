"""Runs whole scripts, with real sessions, under virtual time.

Each ``Process`` has a thread for its script, and event loops in place of the library's background
threads. Only one of them runs at a time, in an order that depends only on the world's seed. While a
``World`` runs, the clocks, the blocking waits and the unseeded random numbers of its threads are
simulated. Other threads see no change.
"""

import asyncio
import concurrent.futures
import itertools
import math
import queue
import random
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack
from heapq import heappop, heappush
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

from tests.simulator.virtual_time import SPIN_LIMIT, TimeLimitReached, VirtualTimeError

from gradientmail.node.learner import ExtendedLearner
from gradientmail.node.shared_state import ExtendedSharedState
from gradientmail.utils import process_marks
from gradientmail.utils.clock import inline
from gradientmail.utils.loop_thread import LoopThread

WALL_SECONDS = 1_800_000_000.0
"""The wall-clock time at which every world begins."""


class _Here(threading.local):
    world: "World | None" = None
    process: "Process | None" = None
    """Set on a script's thread only."""


_here = _Here()


class Killed(BaseException):
    """Unwinds the script of a killed process, which can no longer reach the store."""


class _Loop(asyncio.BaseEventLoop):
    """An event loop whose callbacks the world runs."""

    def __init__(self, process):
        super().__init__()
        self.process = process
        self._world = process.world
        self.get_debug = False.__bool__

    def time(self):
        return self._world.now

    def call_soon(self, callback, *args, context=None):
        handle = asyncio.Handle(callback, args, self, context)
        self._world.ready.append(handle)
        return handle

    call_soon_threadsafe = call_soon

    def call_at(self, when, callback, *args, context=None):
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        heappush(self._world.timers, (when, next(self._world.order), handle))
        return handle

    def run_in_executor(self, _executor, function, *args):
        return self.create_task(inline(function, *args))

    def call_exception_handler(self, context):
        if not self.process.is_dead:
            self._world.errors.append(f"{context['message']}: {context.get('exception')!r}")

    def cancel_tasks(self):
        for task in sorted(asyncio.all_tasks(self), key=_task_number):
            task.cancel()

    def __del__(self):
        """There is nothing to close."""


def _task_number(task):
    return int("0" + "".join(filter(str.isdecimal, task.get_name())))


class Process:
    """A script on a machine of its own. ``result`` or ``error`` is set once it ``has_ended``."""

    def __init__(self, world, script: Callable[["Process"], object]):
        self.world = world
        self.is_dead = False
        self.has_ended = False
        self.result = None
        self.error = None
        self.paused_until = 0.0
        self.deferred = []
        """The callbacks that have come due during a pause."""
        self.loops = [_Loop(self)]
        self._script = script
        self._turn = threading.Lock()
        self._turn.acquire()
        self._waiter = None
        self._must_unwind = False
        self.thread = threading.Thread(target=self._run, daemon=True)
        self.thread.start()
        self.loops[0].call_soon(self.switch_to)

    def _run(self):
        _here.world = self.world
        _here.process = self
        self._turn.acquire()
        try:
            self.result = self._script(self)
        except BaseException as error:
            self.error = error
        self.has_ended = True
        self.world.turn.release()

    def switch_to(self):
        """Let the script run until it waits."""
        self._turn.release()
        self.world.turn.acquire()

    def wait(self, waiter, seconds):
        """On the script's thread, wait until ``waiter`` is released. Return False on a timeout."""
        if not self._must_unwind:
            self._waiter = waiter
            if seconds is not None:
                waiter.timer = self.loops[0].call_later(max(seconds, 1e-6), waiter.wake)
            self.world.turn.release()
            self._turn.acquire()
        if self._must_unwind:
            self._must_unwind = False
            waiter.is_over = True
            raise Killed
        return waiter.is_released

    def kill(self):
        """End the process. Its mailbox must look at ``is_dead``."""
        if not self.is_dead:
            self.is_dead = True
            self.resume(is_early=True)
            self.unwind()

    def unwind(self):
        """Make the script's present or next wait raise ``Killed``."""
        self._must_unwind = True
        if self._waiter is not None and not self.has_ended:
            self._waiter.release()

    def pause(self, seconds):
        """Stop all threads of the process, as SIGSTOP does."""
        self.paused_until = max(self.paused_until, self.world.now + seconds)
        self.world.call_later(seconds, self.resume)

    def resume(self, *, is_early=False):
        """End a pause that is over, or one that ``is_early``."""
        if is_early or self.world.now >= self.paused_until:
            self.paused_until = 0.0
            self.world.ready.extend(self.deferred)
            self.deferred.clear()


class _Waiter:
    """Stands for the lock on which a thread waits in a ``threading.Condition``."""

    def __init__(self, process):
        self._process = process
        self.timer = None
        self.is_released = False
        self.is_over = False

    def release(self):
        self.is_released = True
        self._process.loops[0].call_soon(self.wake)

    def wake(self):
        if not self.is_over:
            self.is_over = True
            if self.timer is not None:
                self.timer.cancel()
            self._process.switch_to()


class World:
    """Runs processes in one virtual time. Call ``run``, and start them from its ``begin``."""

    def __init__(self, seed):
        self.now = 0.0
        self.random = random.Random(f"world {seed}")
        self.processes = []
        self.errors = []
        """What the event loops would have logged."""
        self.ready = deque()
        self.timers = []
        self.order = itertools.count()
        self.turn = threading.Lock()
        self.turn.acquire()
        self._loop = _Loop(SimpleNamespace(world=self, paused_until=0.0, is_dead=False))
        self.call_later = self._loop.call_later

    def start(self, script):
        """Start a process that calls ``script`` with itself."""
        self.processes.append(Process(self, script))
        return self.processes[-1]

    def run(self, director: Callable[[Process], object], limit_seconds):
        """Run ``director`` as the first process, return its result, and end all others."""

        def main():
            _here.world = self
            first = self.start(director)
            try:
                self._run_until(lambda: first.has_ended, limit_seconds)
            finally:
                self._end_all()
            if first.error is not None:
                raise first.error
            return first.result

        outcome = concurrent.futures.Future()

        def report():
            try:
                outcome.set_result(main())
            except BaseException as error:
                outcome.set_exception(error)

        with _simulated():
            # By its name, the library takes it for a background thread.
            threading.Thread(target=report, name="gradientmail-world", daemon=True).start()
            return outcome.result()

    def _run_until(self, is_done, limit_seconds):
        ready = self.ready
        timers = self.timers
        spins = 0
        while not is_done():
            if not ready:
                while timers and timers[0][2]._cancelled:
                    heappop(timers)
                if not timers or timers[0][0] > limit_seconds:
                    raise TimeLimitReached(f"not ended after {self.now:.0f} virtual seconds")
                if timers[0][0] > self.now:
                    self.now = timers[0][0]
                    spins = 0
                ready.append(heappop(timers)[2])
            spins += 1
            if spins > SPIN_LIMIT:
                raise VirtualTimeError(f"the program spins at {self.now:g} virtual seconds")
            self._run_next()

    def _run_next(self):
        handle = self.ready.popleft()
        loop = handle._loop
        if loop.process.paused_until:
            loop.process.deferred.append(handle)
        elif not handle._cancelled:
            asyncio._set_running_loop(loop)
            handle._run()

    def _end_all(self):
        for process in self.processes:
            process.kill()
        self._run_until(lambda: all(process.has_ended for process in self.processes), math.inf)
        for process in self.processes:
            process.thread.join()
            for loop in process.loops:
                loop.cancel_tasks()
        while self.ready:
            self._run_next()
        asyncio._set_running_loop(None)


# What is replaced while a world runs


def sleep(seconds):
    """On a script's thread, let this much virtual time pass."""
    _here.process.wait(_Waiter(_here.process), seconds)


def _wait_for_condition(condition, timeout=None):
    waiter = _Waiter(_here.process)
    condition._waiters.append(waiter)
    state = condition._release_save()
    try:
        return _here.process.wait(waiter, timeout)
    finally:
        condition._acquire_restore(state)
        if waiter in condition._waiters:
            condition._waiters.remove(waiter)


class _Queue:
    """A ``SimpleQueue`` whose waits are simulated."""

    __class_getitem__ = classmethod(lambda cls, _: cls)

    def __init__(self):
        self._items = deque()
        self._changed = threading.Condition()

    def empty(self):
        return not self._items

    def put(self, item):
        with self._changed:
            self._items.append(item)
            self._changed.notify()

    def get(self, block=True, timeout=None):
        with self._changed:
            if not self._items and block and timeout != 0:
                self._changed.wait(timeout)
        if not self._items:
            raise queue.Empty
        return self._items.popleft()

    def get_nowait(self):
        return self.get(block=False)


class _LoopThread:
    """The methods that take the place of those of ``LoopThread``."""

    def __init__(self, _name, _threads=1):
        self.loop = _Loop(_here.process)
        _here.process.loops.append(self.loop)
        self._training_thread_id = threading.get_ident()

    async def offload(self, work, /, *args, **kwargs):
        return work(*args, **kwargs)

    hash = offload

    def call(self, work, timeout=None):
        future = self.submit(work)
        try:
            return future.result(timeout)
        finally:
            future.cancel()

    def is_here(self):
        return True

    def check_waitable(self):
        pass

    def stop(self, _max_wait):
        self.loop.call_soon(self.loop.cancel_tasks)


def _either(real, simulated, *, needs_script=False):
    """Return a function that is ``simulated`` on a world's threads, and ``real`` elsewhere."""

    def function(*args, **kwargs):
        is_simulated = _here.process if needs_script else _here.world
        return (simulated if is_simulated else real)(*args, **kwargs)

    return function


def _simulated():
    """Replace the clocks, waits and sources of randomness, until the returned stack is closed."""
    real_seed = random.Random.seed
    real_init = ExtendedSharedState.__init__

    def now():
        return _here.world.now

    def seed(generator, value=None, version=2):
        real_seed(generator, _here.world.random.random() if value is None else value, version)

    def random_bytes(count):
        return _here.world.random.randbytes(count)

    def init_shared_state(self, *args, **kwargs):
        real_init(self, *args, **kwargs)
        self._bell = _Queue()

    clocks = {
        time.monotonic: _either(time.monotonic, now),
        time.perf_counter: _either(time.perf_counter, now),
        time.thread_time: _either(time.thread_time, float),
        time.time: _either(time.time, lambda: WALL_SECONDS + now()),
        time.sleep: _either(time.sleep, sleep, needs_script=True),
    }
    by_id = {id(real): simulated for real, simulated in clocks.items()}
    modules = [
        each for name, each in sys.modules.copy().items() if name.startswith("gradientmail.")
    ]
    stack = ExitStack()
    for names in (vars(time), ExtendedLearner.__init__.__kwdefaults__, *map(vars, modules)):
        for name in [name for name, value in names.items() if id(value) in by_id]:
            stack.callback(names.__setitem__, name, names[name])
            names[name] = by_id[id(names[name])]

    methods = {name: value for name, value in vars(_LoopThread).items() if callable(value)}
    wait = _either(threading.Condition.wait, _wait_for_condition, needs_script=True)
    for patcher in (
        patch.multiple(LoopThread, **methods),
        patch.object(queue, "SimpleQueue", _Queue),
        patch.object(ExtendedSharedState, "__init__", init_shared_state),
        patch.object(threading.Condition, "wait", wait),
        patch.object(random.Random, "seed", _either(real_seed, seed)),
        patch.object(random, "_urandom", _either(random._urandom, random_bytes)),
        # No process shares its machine with another.
        patch.object(process_marks, "_path", lambda _: Path("/dev/null/mark")),
    ):
        stack.enter_context(patcher)
    return stack
