"""Runs an event loop and its blocking work on daemon threads, which never keep a process alive."""

import asyncio
import logging
import math
import os
import threading
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, wait
from contextlib import closing, suppress
from functools import partial
from sys import is_finalizing
from typing import Any

from gradientmail.utils import exiting
from gradientmail.utils.buffers import is_inside_take
from gradientmail.utils.lanes import Lanes
from gradientmail.utils.pool import Pool

logger = logging.getLogger("gradientmail")

STORE_THREADS = 16
"""This many blocking calls of a store run at a time."""

HASH_THREADS = 2
"""This many threads hash payloads, so that a commit's two large ones are hashed at once."""

GIVE_WAY_SECONDS = 0.1
"""While the training needs the cores, hashing and tensor work wait up to this many seconds."""

LAST_CALLS_SECONDS = 0.2
"""Seconds that ``stop`` waits for running calls. A call that hangs in a store is abandoned."""

WAKE_SECONDS = 0.2
"""A waiting main thread wakes at intervals of this many seconds. Python handles Ctrl-C only while
it runs, and a signal that comes just before a wait begins does not end that wait."""


def is_background_thread() -> bool:
    """Whether this is one of the library's threads, which must not wait for an event loop."""
    thread = threading.current_thread()
    return thread.daemon and thread.name.startswith("gradientmail-")


class LoopThread:
    """A session's background thread, which runs an asyncio event loop.

    It also owns the thread pools for store calls, tensor operations and hashing.
    """

    def __init__(self, name: str, threads: int = 1) -> None:
        """Start the thread. Work on tensors spreads over this many ``threads``."""
        self.loop = asyncio.SelectorEventLoop()
        self._blocking = Lanes(STORE_THREADS, f"{name}-store", lasting=True)
        self._pool = Pool(threads, name)
        self._hashes = Lanes(HASH_THREADS, f"{name}-hashes", lasting=True)
        self.loop.set_default_executor(self._blocking)
        self.gives_way: Callable[[], bool] = lambda: False
        """Whether the training needs the cores at this moment."""
        self._process_id = os.getpid()
        self._training_thread_id = threading.get_ident()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        asyncio.set_event_loop(self.loop)
        with closing(self.loop):
            while True:
                try:
                    return self.loop.run_forever()
                except BaseException as error:  # such as a task's SystemExit; its caller gets it
                    with suppress(BaseException):  # a handler of the log may fail again
                        logger.error(
                            "a background task failed with %r; the other tasks continue", error
                        )

    async def offload[**P, T](
        self, work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Run ``work`` on the threads for tensors, one such call at a time."""
        return await self._pool.offload(self._after_training, partial(work, *args, **kwargs))

    async def hash[**P, T](self, work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Run ``work`` on a thread for hashing and compressing, on behalf of the event loop."""
        return await self._hashes.run(self._after_training, partial(work, *args, **kwargs))

    def _after_training[T](self, work: Callable[[], T]) -> T:
        deadline = time.monotonic() + GIVE_WAY_SECONDS
        while self.gives_way() and time.monotonic() < deadline:
            time.sleep(0.002)
        return work()

    def submit[T](self, work: Coroutine[Any, Any, T]) -> Future[T]:
        """Begin ``work`` on the event loop; cancelling the future cancels it."""
        try:
            return asyncio.run_coroutine_threadsafe(work, self.loop)
        except RuntimeError:  # the event loop is closed
            work.close()
            raise

    def call[T](self, work: Coroutine[Any, Any, T], timeout: float | None = None) -> T:
        """Run ``work`` on the event loop and return its result. Cancel it if the wait is cut."""
        future = self.submit(work)
        deadline = math.inf if timeout is None else time.monotonic() + timeout
        try:
            while not future.done():
                remaining = deadline - time.monotonic()
                if remaining <= 0:
                    break
                wait([future], min(remaining, WAKE_SECONDS))
            return future.result(0)
        except BaseException:
            future.cancel()
            raise
        finally:
            del future  # its error refers to this frame, which would make a cycle

    def is_here(self) -> bool:
        """Whether the background thread belongs to this process. In a forked child it does not.

        ``Thread.is_alive`` is unreliable: in Python 3.12, it keeps returning False after Ctrl-C has
        interrupted it once.
        """
        return self._process_id == os.getpid()

    def was_made_here(self) -> bool:
        """Whether the caller is on the training thread, which created this object."""
        return threading.get_ident() == self._training_thread_id

    def check_waitable(self) -> None:
        """Raise ``RuntimeError`` if the caller would wait forever for the event loop."""
        if threading.current_thread() is self._thread:
            raise RuntimeError(
                "a session cannot be closed from a callback, which runs on its background thread; "
                "set a flag there and close it from the thread that trains"
            )
        if is_inside_take():
            raise RuntimeError(
                "the signal interrupted the session while it allocated memory, so it cannot close "
                "now; set a flag in the handler, and close the session after the step"
            )
        if not self.is_here():
            raise RuntimeError(
                "the session's background thread is not running here: a child made by fork cannot "
                "use or close its parent's session; make a new one with another learner_id"
            )

    def notify(self, callback: Callable[[], object]) -> None:
        """Have the event loop call ``callback`` soon. If it has ended, do nothing."""
        with suppress(RuntimeError):  # the event loop is closed
            self.loop.call_soon_threadsafe(callback)

    def stop(self, max_wait: float) -> None:
        """Cancel all tasks, end the event loop, and join its thread within ``max_wait`` seconds."""
        if is_finalizing():  # no other thread runs any more
            return
        self.notify(self._cancel_all)
        self._thread.join(max_wait)
        computing = (self._pool.first, self._pool.others, self._hashes)
        executors = (*computing, self._blocking)
        for executor in executors:
            executor.shutdown()
        exiting.stop(self._thread)
        for executor in computing:  # the exit must not wait for a call that hangs in a store
            exiting.stop(*executor.ending)
        deadline = time.monotonic() + LAST_CALLS_SECONDS
        for executor in executors:
            executor.join(deadline)

    def _cancel_all(self) -> None:
        tasks = asyncio.all_tasks(self.loop)

        async def end() -> None:
            pending = tasks
            for _ in range(10):  # cancel repeatedly, since a store may swallow a cancellation
                for task in pending:
                    task.cancel()
                if pending:
                    _, pending = await asyncio.wait(pending, timeout=0.1)
            self.loop.stop()

        self._ending = self.loop.create_task(end())
