"""Measures how busy a node's link or its worker thread is."""

from collections import deque
from collections.abc import Awaitable, Callable
from itertools import pairwise
from typing import NamedTuple, cast

from gradientmail.clock import Offload


class _Total(NamedTuple):
    round: int
    nbytes: int
    busy: float


class Meter:
    """Divides the time equally among the jobs that run in it. Used on the loop's thread.

    Jobs that share a link thus do not make it seem slower, so the closer's rate can be compared
    with a follower's. The slowest round does not count, so that one odd timing sets no period.
    """

    def __init__(self, now: Callable[[], float], round_: Callable[[], int], rounds: int) -> None:
        """The figures are those of the last ``rounds`` rounds in which a job ended."""
        self._now, self._round = now, round_
        self._running, self._since, self._share = 0, 0.0, 0.0
        """``_share`` is the time that a job would have got if it had always run."""
        self._totals = deque([_Total(-1, 0, 0.0)], maxlen=rounds + 2)

    @property
    def rate(self) -> float | None:
        """Bytes a second: the median by bytes, which an outage does not move. At first None."""
        rounds = [(b.nbytes - a.nbytes, b.busy - a.busy) for a, b in pairwise(self._totals)]
        rates = sorted((n / max(busy, 1e-6), n) for n, busy in rounds if n)[1:]
        left = sum(nbytes for _, nbytes in rates) / 2
        return next((rate for rate, nbytes in rates if (left := left - nbytes) < 0), None)

    @property
    def per_round(self) -> float:
        """Busy seconds per round, without the first round, which warms up, and the open one."""
        whole = list(self._totals)[1:-1]
        busy = sorted(b.busy - a.busy for a, b in pairwise(whole))
        if len(busy) < 2:
            return 0.0
        return (sum(busy[:-1]) + busy[-2]) / (whole[-1].round - whole[0].round)

    async def timed[T](self, job: Awaitable[T], nbytes: int = 0) -> T:
        """Await ``job``. It has moved ``nbytes``, unless it returns None."""
        began = self._count(+1)
        try:
            result = await job
        finally:
            ended = self._count(-1)
        last = self._totals.pop() if self._totals[-1].round == self._round() else self._totals[-1]
        moved = last.nbytes + (0 if result is None else nbytes)
        self._totals.append(_Total(self._round(), moved, last.busy + ended - began))
        return result

    def timing(self, offload: Offload) -> Offload:
        """``offload``, with each call timed."""

        async def timed[**P, T](work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
            return await self.timed(offload(work, *args, **kwargs))

        return cast("Offload", timed)

    def _count(self, change: int) -> float:
        now = self._now()
        self._share += (now - self._since) / self._running if self._running else 0.0
        self._running, self._since = self._running + change, now
        return self._share
