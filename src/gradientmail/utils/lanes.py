"""A pool of daemon threads for blocking calls, in which short calls overtake bulk transfers."""

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any, ClassVar

from gradientmail.utils.daemon_calls import PendingCall

IDLE_SECONDS = 10.0
"""An idle thread ends after this many seconds. Nothing else would end a mailbox's threads, since
mailboxes are never closed."""
LAST_IDLE = 15
"""The last thread stays this many times ``IDLE_SECONDS``, to outlast a session's pauses. Python
3.12.1 starts no thread once the program is ending, and the session may still have to leave."""


class Lanes(ThreadPoolExecutor):
    """A pool of up to ``width`` threads, started as needed. Safe from any thread and event loop.

    Calls are *short* (a record, a listing) or *bulk* (a part of a payload). Short calls go first.
    If there are several threads, about a quarter of them are kept free of bulk calls, so that
    leases and records get through while payloads saturate the link.

    The threads are daemons: a call that hangs does not keep the process alive. The base class is
    there only because an event loop accepts no other default executor.
    """

    cpu_seconds: ClassVar[float] = 0.0
    """About how long all lanes of this process have computed. Threads add to it without a lock."""

    def __init__(self, width: int, name: str, *, lasting: bool = False) -> None:
        """With ``lasting``, idle threads stay until ``shutdown``."""
        super().__init__(max_workers=width)
        self.bulk_width = max(width - max(width // 4, 1), 1)
        """How many bulk calls run at the same time."""
        self._width = width
        self._name = name
        self._idle_seconds = None if lasting else IDLE_SECONDS
        # Always acquire this lock directly. If it were acquired through ``_changed``, Ctrl-C could
        # leave it held.
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._short: deque[PendingCall[Any]] = deque()
        self._bulk: deque[PendingCall[Any]] = deque()
        self._bulk_running = 0
        self._started: set[threading.Thread] = set()
        self.ending: tuple[threading.Thread, ...] = ()
        """The threads that were there at ``shutdown``."""
        self._idle_threads = 0

    async def run[T](self, work: Callable[..., T], /, *args: Any, bulk: bool = False) -> T:
        """Run ``work`` on one of the threads. Cancelling drops the call if it has not begun."""
        return await asyncio.wrap_future(self.submit(work, *args, bulk=bulk))

    # pyrefly: ignore[bad-override] - an event loop passes no keyword arguments
    def submit[T](self, work: Callable[..., T], /, *args: Any, bulk: bool = False) -> Future[T]:
        """Queue ``work(*args)`` for one of the threads."""
        call = PendingCall(partial(work, *args))
        with self._lock:
            queue = self._bulk if bulk else self._short
            queue.append(call)
            queued_calls = len(self._short) + len(self._bulk)
            if self._idle_threads < queued_calls and len(self._started) < self._width:
                self._start_thread()
            self._changed.notify()
        return call.future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Let the threads end once no call is queued. Does not wait for them."""
        del wait, cancel_futures
        with self._lock:
            self._idle_seconds = 0.0
            self.ending = tuple(self._started)
            self._changed.notify_all()

    def join(self, deadline: float) -> None:
        """After ``shutdown``, wait for the threads until ``deadline``, by ``time.monotonic``."""
        for thread in self.ending:
            thread.join(max(deadline - time.monotonic(), 0.0))

    def _start_thread(self) -> None:
        name = f"{self._name}-{len(self._started) + 1}"
        thread = threading.Thread(target=self._work, name=name, daemon=True)
        try:
            thread.start()
            self._started.add(thread)
        except RuntimeError:  # as when the interpreter exits; other threads can serve the calls
            if not self._started:
                raise

    def _work(self) -> None:
        while True:
            queued = self._next_call()
            if queued is None:
                return
            call, bulk = queued
            del queued
            began = time.thread_time()
            call.run()
            seconds = time.thread_time() - began
            Lanes.cpu_seconds += seconds
            del call  # releases its result
            if bulk:
                with self._lock:
                    self._bulk_running -= 1
                    self._changed.notify()

    def _next_call(self) -> tuple[PendingCall[Any], bool] | None:
        """Wait for a call; return it and whether it is bulk, or None if the thread should end."""
        with self._lock:
            self._idle_threads += 1
            timeouts = 0
            try:
                while True:
                    if self._short:
                        return self._short.popleft(), False
                    if self._bulk and self._bulk_running < self.bulk_width:
                        self._bulk_running += 1
                        return self._bulk.popleft(), True
                    most_timeouts = LAST_IDLE if len(self._started) == 1 else 1
                    if timeouts >= most_timeouts:
                        self._started.discard(threading.current_thread())
                        return None
                    was_notified = self._changed.wait(self._idle_seconds)
                    timeouts = 0 if was_notified else timeouts + 1
            finally:
                self._idle_threads -= 1
