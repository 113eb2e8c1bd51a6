"""Spreads the work on tensors over a pool of threads.

Inside a job that ``Pool.run`` has begun, ``spread`` finds the pool through a thread-local variable.
Anywhere else, it is a plain ``for`` loop. How work is cut never depends on the number of threads,
so neither do its results.
"""

import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from functools import partial

from gradientmail.utils.exiting import until_stopped
from gradientmail.utils.lanes import Lanes
from gradientmail.utils.schema import TensorSpec

PIECE = 2**20
"""One call of an array library takes up to this many elements. After each call, its thread has to
take the interpreter's lock from the training loop, which delays both."""
SMALL = 2**16
"""Tensors of fewer elements mostly keep Python busy, so one thread takes them all."""

_this_thread = threading.local()


class Pool:
    """A thread pool for tensor operations. It runs one job at a time, split up by ``spread``."""

    def __init__(self, threads: int, name: str) -> None:
        self.threads = threads
        self.first = Lanes(1, f"{name}-tensors", lasting=True)
        self.others = Lanes(max(threads - 1, 1), f"{name}-pool", lasting=True)

    async def offload[**P, T](
        self, work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Run a job, once the earlier ones have ended."""
        return await self.first.run(self.run, partial(work, *args, **kwargs))

    def run[T](self, work: Callable[[], T]) -> T:
        """Call ``work`` on this thread, and let it spread over the others."""
        _this_thread.pool = self
        try:
            return work()
        finally:
            _this_thread.pool = None


def spread[Item, T](work: Callable[[Item], T], items: Sequence[Item]) -> list[T]:
    """Call ``work`` for each item on the pool's threads, and return the results in order.

    Items begin in order, and all have ended when this returns or raises. The caller works too, and
    waits only for items that are under way. So calls may nest.
    """
    pool: Pool | None = getattr(_this_thread, "pool", None)
    if pool is None or min(pool.threads, len(items)) < 2:
        return [work(item) for item in until_stopped(items)]
    waiting = deque(enumerate(items))
    results: dict[int, T] = {}

    def drain() -> None:
        try:
            for index, item in until_stopped(_pop_until_empty(waiting)):
                results[index] = work(item)
        finally:
            waiting.clear()

    others = [pool.others.submit(pool.run, drain) for _ in items[1 : pool.threads]]
    try:
        try:
            drain()
        finally:
            others = _cancel_unstarted(others)
            wait(others)
        while others:  # no name may keep a future: its error refers to this frame
            others.pop().result()
        return [results[index] for index in range(len(items))]
    finally:
        others.clear()


def _cancel_unstarted[T](futures: list[Future[T]]) -> list[Future[T]]:
    """Cancel the calls that have not begun, and return the futures of the others."""
    for future in futures:
        future.cancel()
    return [future for future in futures if not future.cancelled()]


def _pop_until_empty[Item](waiting: deque[Item]) -> Iterator[Item]:
    with suppress(IndexError):
        while True:
            yield waiting.popleft()


def each_tensor[T](work: Callable[[TensorSpec], T], specs: Iterable[TensorSpec]) -> dict[str, T]:
    """Call ``work`` for each tensor, the largest first. Return the results by name, in order."""
    specs = tuple(specs)
    small = [spec for spec in specs if spec.count < SMALL]
    large = [spec for spec in specs if spec.count >= SMALL]
    large.sort(key=lambda spec: spec.count, reverse=True)
    batches = [[spec] for spec in large]
    if small:
        batches.append(small)

    def work_through(batch: list[TensorSpec]) -> dict[str, T]:
        return {spec.name: work(spec) for spec in until_stopped(batch)}

    results: dict[str, T] = {}
    for batch_results in spread(work_through, batches):
        results.update(batch_results)
    return {spec.name: results[spec.name] for spec in specs}
