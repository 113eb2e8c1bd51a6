"""Rate limiting: keeps a node's requests within the run's budget, and backs off when throttled.

Both work by lengthening the poll interval. Snapshots report that interval, and a round lasts at
least ``ROUND_POLLS`` polls, so the aggregator lengthens the sync interval (period). With a budget
(``max_requests_per_minute``), individual calls are also delayed. That enforces the budget until
the sync interval has adapted, and in a run with a fixed one.
"""

import math
from collections.abc import Awaitable, Buffer, Callable
from typing import NamedTuple

from gradientmail.core.exchange import layout
from gradientmail.core.syncer.polling.polls import LONGEST_PAUSE
from gradientmail.core.syncer.polling.run_poller import RunPoller
from gradientmail.core.syncer.settings import Settings
from gradientmail.events import Event, StoreThrottled
from gradientmail.features.timing.period import ROUND_POLLS
from gradientmail.mailbox.base import Mailbox, Throttled
from gradientmail.mailbox.parts import PART_BYTES, WHOLE_BYTES, divide_up
from gradientmail.mailbox.wrapped import Call, WrappedMailbox
from gradientmail.utils.clock import Clock

AGGREGATOR_REQUESTS = 12
"""The aggregator makes about this many requests a round, and ``MERGED_REQUESTS`` for each node."""
MERGED_REQUESTS = 3
FOLLOWER_REQUESTS = 8
LEASE_REQUESTS = 4
"""The renewal of a lease takes this many requests. They never wait, or the lease might expire."""
BURST_SECONDS = 6.0
"""A node may use the budget of this many seconds at once."""
RECOVERY_SECONDS = 300.0
"""Once the store stops throttling, the lengthened poll interval halves in this many seconds."""
SETTLING_PERIODS = 2
"""After a slowdown, throttling is ignored for this many periods, while the period adapts."""


class RunSize(NamedTuple):
    """The run's current size and speed, from which a node derives its share of the requests."""

    nodes: int = 2
    is_aggregator: bool = False
    periods: int = 0
    """The run's periods so far."""
    round_seconds: float = 0.0


class PacedMailbox(WrappedMailbox):
    """A mailbox wrapper that keeps a node within its share of ``max_requests_per_minute``.

    It delays calls beyond that share, and lengthens the poll interval if the store throttles
    requests. Used on the background thread.
    """

    def __init__(
        self,
        mailbox: Mailbox,
        settings: Settings,
        clock: Clock,
        emit: Callable[[Event], None],
        *,
        per_minute: int | None,
    ) -> None:
        """``per_minute`` is the budget of all nodes together, if there is one."""
        super().__init__(mailbox)
        self._per_minute = per_minute
        self._settings = settings
        self._clock = clock
        self._emit = emit
        self.size = RunSize()
        """``least_poll`` keeps this up to date."""
        self._spent_until = -math.inf
        """The calls so far have used the budget up to this time."""
        self._slowed_poll = 0.0
        self._slowed_at = clock.now()
        self._slowed_in: int | None = None
        """The period in which throttling last lengthened the poll interval."""

    @property
    def shortest_poll(self) -> float:
        """The shortest poll interval that the budget and the store's throttling allow."""
        recovered = (self._clock.now() - self._slowed_at) / RECOVERY_SECONDS
        for_budget = self._round_requests() / self._run_rate() / ROUND_POLLS
        return max(self._slowed_poll * 0.5**recovered, for_budget)

    def least_poll(self, poller: RunPoller, *, fragments: int) -> float:
        """Note the run's size, as ``poller`` knows it, and return ``shortest_poll``."""
        self.size = RunSize(
            nodes=len(poller.roster.live) + len(poller.roster.merger_beats()),
            is_aggregator=poller.is_aggregator,
            periods=poller.next_round // fragments,
            round_seconds=poller.round_seconds,
        )
        return self.shortest_poll

    def _run_rate(self) -> float:
        """Return the requests per second of all nodes that keep each minute within budget."""
        return (self._per_minute or math.inf) / (60 + 2 * BURST_SECONDS)

    def _round_requests(self) -> int:
        return AGGREGATOR_REQUESTS + (self.size.nodes - 1) * (MERGED_REQUESTS + FOLLOWER_REQUESTS)

    def _own_rate(self) -> float:
        as_aggregator = AGGREGATOR_REQUESTS + (self.size.nodes - 1) * MERGED_REQUESTS
        own = (
            as_aggregator if self.size.is_aggregator or self.size.nodes == 1 else FOLLOWER_REQUESTS
        )
        # otherwise lease renewals would starve all other calls
        least = 2 * LEASE_REQUESTS / self._settings.lease_every
        return max(self._run_rate() * own / self._round_requests(), least)

    async def around[T](self, call: Call, act: Callable[[], Awaitable[T]]) -> T:
        """Make the call once the budget allows it, and slow down if the store throttles it."""
        if self._per_minute is not None:
            wait = self._spend(1 + _parts(call.sent))
            if wait > 0 and not call.key.startswith(layout.LEASES):
                await self._clock.sleep(wait)
        try:
            answer = await act()
        except Throttled as error:
            self._slow_down(error)
            raise
        if isinstance(answer, Buffer):
            self._spend(_parts(memoryview(answer).nbytes))
        return answer

    def _spend(self, requests: int) -> float:
        """Count requests against the budget. Return the seconds until the first may be made."""
        now = self._clock.now()
        begins = max(self._spent_until, now)
        self._spent_until = begins + requests / self._own_rate()
        return begins - BURST_SECONDS - now

    def _slow_down(self, error: Throttled) -> None:
        """Double the poll interval, and so the duration of rounds that last only a few polls."""
        if self._slowed_in is None:
            self._emit(StoreThrottled(error=str(error)))
        elif self.size.periods < self._slowed_in + SETTLING_PERIODS:
            return
        of_round = min(self.size.round_seconds / ROUND_POLLS, self._settings.poll_interval)
        poll = max(self.shortest_poll, self._settings.shortest_poll, of_round)
        self._slowed_poll = min(2 * poll, LONGEST_PAUSE)
        self._slowed_at = self._clock.now()
        self._slowed_in = self.size.periods


def _parts(nbytes: int) -> int:
    """Return the maximum extra requests for a multipart transfer of an object of this size."""
    return 0 if nbytes <= WHOLE_BYTES else 1 + divide_up(nbytes, PART_BYTES)
