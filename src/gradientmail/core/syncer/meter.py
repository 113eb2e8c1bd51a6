"""Measures the throughput of a node's uploads or downloads, or the time of its tensor work."""

from collections import deque
from collections.abc import Awaitable, Callable
from itertools import pairwise
from typing import NamedTuple, cast

from gradientmail.utils.clock import Offload


class _Total(NamedTuple):
    round: int
    nbytes: int
    busy: float


class Meter:
    """Measures throughput and busy time per round, dividing time equally among concurrent jobs.

    Transfers that share a link therefore do not make it seem slower, so the aggregator's bandwidth
    can be compared with other nodes'. The slowest round is ignored, so that one outlier cannot
    determine the sync interval. Used on the background thread.
    """

    def __init__(
        self, now: Callable[[], float], open_round: Callable[[], int], rounds: int
    ) -> None:
        """The figures are those of the last ``rounds`` rounds in which a job ended."""
        self._now = now
        self._round = open_round
        self._running = 0
        self._since = 0.0
        """The time at which a job last began or ended."""
        self._share = 0.0
        """The time that would be attributed to a job that had been running from the start."""
        self._totals = deque([_Total(round=-1, nbytes=0, busy=0.0)], maxlen=rounds + 2)

    @property
    def rate(self) -> float | None:
        """The median bytes per second, weighted by bytes so that outages do not affect it.

        None until there are enough measurements.
        """
        rates: list[tuple[float, int]] = []
        for before, after in pairwise(self._totals):
            nbytes = after.nbytes - before.nbytes
            if nbytes:
                rates.append((nbytes / max(after.busy - before.busy, 1e-6), nbytes))
        rates = sorted(rates)[1:]  # without the slowest round
        bytes_to_median = sum(nbytes for _, nbytes in rates) / 2
        for rate, nbytes in rates:
            bytes_to_median -= nbytes
            if bytes_to_median < 0:
                return rate
        return None

    @property
    def per_round(self) -> float:
        """Busy seconds per round, without the first round, which warms up, and the open one."""
        whole = list(self._totals)[1:-1]
        busy = sorted(after.busy - before.busy for before, after in pairwise(whole))
        if len(busy) < 2:
            return 0.0
        total = sum(busy[:-1]) + busy[-2]  # the slowest round counts as the second slowest
        return total / (whole[-1].round - whole[0].round)

    async def timed[T](self, job: Awaitable[T], nbytes: int = 0) -> T:
        """Await and time ``job``. It counts as transferring ``nbytes``, unless it returns None."""
        began = self._count(+1)
        try:
            result = await job
        finally:
            ended = self._count(-1)
        last = self._totals[-1]
        if last.round == self._round():
            self._totals.pop()
        moved = last.nbytes + (0 if result is None else nbytes)
        self._totals.append(_Total(self._round(), moved, last.busy + ended - began))
        return result

    def timing(self, offload: Offload) -> Offload:
        """Wrap ``offload``, so that this meter times each call."""

        async def timed[**P, T](work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
            return await self.timed(offload(work, *args, **kwargs))

        return cast("Offload", timed)

    def _count(self, change: int) -> float:
        now = self._now()
        if self._running:
            self._share += (now - self._since) / self._running
        self._running += change
        self._since = now
        return self._share
