"""Queues calls for daemon threads, and keeps errors from ending a task silently.

``concurrent.futures`` joins its threads at exit, so one hanging store call would keep the process
alive. Daemon threads are not joined: an abandoned call dies with the process.
"""

import asyncio
import threading
from collections.abc import Awaitable, Iterable
from concurrent.futures import Future
from functools import partial


class PendingCall[T]:
    """A function call that is queued for a daemon thread, and the future of its result."""

    __slots__ = ("_work", "future")

    def __init__(self, work: "partial[T]") -> None:
        self._work: partial[T] | None = work
        self.future: Future[T] = Future()

    def run(self) -> None:
        """Do the work once, unless the future was cancelled meanwhile."""
        work = self._work
        self._work = None
        if work is None:
            return
        if not self.future.set_running_or_notify_cancel():
            return
        try:
            result = work()
        except BaseException as error:
            future = self.future
            # The error refers to this frame. If the frame kept the arguments or the future, large
            # buffers would have to wait for the garbage collector.
            del work, self
            future.set_exception(error)
            del future
        else:
            # Release the arguments first: the caller may overwrite them once it has the result.
            del work
            self.future.set_result(result)


async def uncancelled[T](work: Awaitable[T]) -> T:
    """Await ``work``; turn errors that would silently end a task or loop into ``RuntimeError``.

    This applies to errors that do not derive from ``Exception``, such as a ``CancelledError`` that
    nobody requested. A requested cancellation, ``GeneratorExit``, and Ctrl-C on the main thread
    pass unchanged.
    """
    try:
        return await work
    except (Exception, GeneratorExit):
        raise
    except BaseException as error:
        if _was_requested(error):
            raise
        raise RuntimeError(
            f"a mailbox call or a callback raised {error!r}, although this node cancelled "
            "nothing. To have a call retried, raise MailboxUnavailable"
        ) from None


async def all_ended[T](works: Iterable[Awaitable[T]]) -> list[T]:
    """Wait for all ``works`` to end; then return their results or raise the first failure."""
    results = await asyncio.gather(*works, return_exceptions=True)
    failure = next((result for result in results if isinstance(result, BaseException)), None)
    try:
        if failure is not None:
            raise failure
        return [result for result in results if not isinstance(result, BaseException)]
    finally:
        del results, failure  # break the cycle from error to frame, which keeps payloads alive


def _was_requested(error: BaseException) -> bool:
    """Whether ``error`` comes from a requested cancellation or from Ctrl-C."""
    if isinstance(error, asyncio.CancelledError):
        # The task is looked up here, not in ``uncancelled``. As a local variable there, it would
        # form a reference cycle with the error's traceback, and keep buffers alive.
        task = asyncio.current_task()
        return task is None or task.cancelling() > 0
    return isinstance(error, KeyboardInterrupt) and is_main_thread()


def is_main_thread() -> bool:
    """Whether this is the main thread, the only one on which Ctrl-C raises an error."""
    return threading.current_thread() is threading.main_thread()
