"""Spreads the work on tensors over a pool of threads.

Work that ``Pool.run`` has begun finds the pool by its thread, as do the parts that it spreads.
Anywhere else, ``spread`` is a plain loop. How work is cut never depends on the number of threads,
so neither do its results.
"""

import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import wait
from contextlib import suppress
from functools import partial

from gradientmail.runtime.exiting import until_stopped
from gradientmail.runtime.lanes import Lanes
from gradientmail.schema import TensorSpec

PIECE = 2**20
"""One call of an array library takes up to this many elements. After each call, its thread has to
take the interpreter's lock from the training loop, which delays both."""
SMALL = 2**16
"""Tensors of fewer elements mostly keep Python busy, so one thread takes them all."""

_here = threading.local()


class Pool:
    """Daemon threads that take one job at a time, and share its parts."""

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
        _here.pool = self
        try:
            return work()
        finally:
            _here.pool = None


def spread[X, T](work: Callable[[X], T], items: Sequence[X]) -> list[T]:
    """``work`` of each item. Items begin in order; all have ended when this returns or raises.

    The caller works too, and waits only for items that are under way. So calls may nest.
    """
    pool: Pool | None = getattr(_here, "pool", None)
    if pool is None or min(pool.threads, len(items)) < 2:
        return [work(item) for item in until_stopped(items)]
    waiting, results = deque(enumerate(items)), dict[int, T]()

    def drain() -> None:
        try:
            for place, item in until_stopped(_taken(waiting)):
                results[place] = work(item)
        finally:
            waiting.clear()

    others = [pool.others.submit(pool.run, drain) for _ in items[1 : pool.threads]]
    try:
        try:
            drain()
        finally:
            others = [one for one in others if not one.cancel()]
            wait(others)
        while others:  # no name may keep a future: its error refers to this frame
            others.pop().result()
        return [results[place] for place in range(len(items))]
    finally:
        others.clear()


def _taken[X](waiting: deque[X]) -> Iterator[X]:
    with suppress(IndexError):
        while True:
            yield waiting.popleft()


def each_tensor[T](work: Callable[[TensorSpec], T], specs: Iterable[TensorSpec]) -> dict[str, T]:
    """``work`` of each tensor, by name and in their order. The largest begin first."""
    specs = tuple(specs)
    large = sorted((one for one in specs if one.count >= SMALL), key=lambda one: -one.count)
    batches = [*([one] for one in large), [one for one in specs if one.count < SMALL]]
    done = spread(
        lambda batch: [(one.name, work(one)) for one in until_stopped(batch)],
        list(filter(None, batches)),
    )
    found = dict(pair for batch in done for pair in batch)
    return {one.name: found[one.name] for one in specs}


def each_piece[T](work: Callable[[int, int], T], count: int) -> list[T]:
    """``work(start, stop)`` for the pieces of ``count`` elements."""
    return spread(lambda start: work(start, min(start + PIECE, count)), range(0, count, PIECE))
