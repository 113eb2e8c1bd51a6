"""Downloads a round's deltas while the round before is merged, so that the link does not idle."""

import asyncio

from gradientmail.algorithm.auto import IN_FLIGHT
from gradientmail.clock import Flag, wait_any
from gradientmail.syncer.closing.collecting import Collector
from gradientmail.syncer.context import Context


class Prefetcher:
    """Collects one round ahead of a term's merges. Used on the loop's thread."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._task: asyncio.Future[Collector] | None = None
        self._wanted = Flag()

    def begin(self, round_number: int) -> None:
        """Begin to collect the next round to be merged, if learners can be that far ahead."""
        if self._context.run.in_flight >= IN_FLIGHT:
            self._wanted.clear()
            self._context.watch.seek("prefetcher", round_number)
            self._task = asyncio.ensure_future(self._collect(round_number))

    async def collector_of(self, round_number: int) -> Collector:
        """The next round's collector, once the downloads under way have ended."""
        self._wanted.set()
        if self._task is None:
            return Collector(self._context, round_number)
        collector = await self._task
        self.abandon()
        return collector

    def abandon(self) -> asyncio.Future[Collector] | None:
        """Forget the round. Return its task, which the caller must end."""
        self._context.watch.seek("prefetcher", None)
        task = self._task
        self._task = None
        return task

    async def _collect(self, round_number: int) -> Collector:
        collector = Collector(self._context, round_number)
        while not self._wanted.is_set():
            changed = self._context.watch.changed.next
            if not await collector.take_new():
                await wait_any(changed, self._wanted)
        return collector
