"""A node's background tasks: how they start, report their errors, and end."""

import asyncio
import math
from collections.abc import Callable, Coroutine
from typing import Any

from gradientmail.utils.daemon_calls import uncancelled

type Work = Coroutine[Any, Any, object]


class Tasks:
    """A group of asyncio tasks that are cancelled together, and report errors to one callback.

    Used on the background thread.
    """

    def __init__(self, on_error: Callable[[Exception], None]) -> None:
        """``on_error`` gets any error that ends a task."""
        self._on_error = on_error
        self._endless: list[asyncio.Task[None]] = []
        self._finite: list[tuple[asyncio.Task[None], float]] = []
        """The tasks that ``finish`` waits for, each up to this many seconds."""

    def start_endless(self, work: Work) -> None:
        """Run ``work`` until it is cancelled."""
        self._endless.append(self._start(work))

    def start_finite(self, work: Work, max_wait: float = math.inf) -> asyncio.Task[None]:
        """Run ``work``, which ends by itself. ``finish`` gives it up to ``max_wait`` seconds."""
        task = self._start(work)
        self._finite.append((task, max_wait))
        return task

    async def finish(self, max_wait: float) -> None:
        """Wait for the finite tasks, up to ``max_wait`` seconds for each."""
        for task, own_max_wait in self._finite:
            await asyncio.wait([task], timeout=min(own_max_wait, max_wait))

    def cancel_endless(self) -> None:
        """Cancel the endless tasks, without waiting for them."""
        for task in self._endless:
            task.cancel()

    async def cancel(self) -> None:
        """Cancel all tasks, and wait until they have ended."""
        tasks = [*self._endless, *(task for task, _ in self._finite)]
        self._endless.clear()  # a cancelled task's frames hold buffers
        self._finite.clear()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _start(self, work: Work) -> asyncio.Task[None]:
        async def guarded() -> None:
            try:
                await uncancelled(work)
            except Exception as error:
                self._on_error(error)

        task = asyncio.ensure_future(guarded())
        # A task cancelled before it begins would warn that its work was never awaited.
        task.add_done_callback(lambda _: work.close())
        return task
