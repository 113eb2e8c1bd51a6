"""Rate limiting: keeps a node's requests within the run's budget, and backs off when throttled.

The aggregator lengthens the sync interval (period) until the rounds fit into the budget. Until
then, and in a run with a fixed one, single calls are delayed.

A store that throttles without stating a quota gets a longer poll interval. Snapshots report that,
and a round lasts at least ``ROUND_POLLS`` polls, so the sync interval grows too.
"""

import asyncio
from collections.abc import Awaitable, Buffer, Callable

from gradientmail.core.exchange import layout
from gradientmail.core.syncer.polling.polls import LONGEST_PAUSE, POLLS_A_ROUND
from gradientmail.core.syncer.polling.run_poller import RunPoller
from gradientmail.core.syncer.settings import Settings
from gradientmail.events import Event, StoreThrottled
from gradientmail.events.reporting import inform, is_due
from gradientmail.features.rate_limit.allowance import EXACTNESS
from gradientmail.features.rate_limit.budget import RequestBudget
from gradientmail.features.timing.period import ROUND_POLLS
from gradientmail.mailbox.base import Mailbox, Throttled
from gradientmail.mailbox.parts import PART_BYTES, WHOLE_BYTES, divide_up
from gradientmail.mailbox.wrapped import Call, WrappedMailbox
from gradientmail.utils.clock import Clock

RECOVERY_SECONDS = 300.0
"""Once the store stops throttling, the lengthened poll interval halves in this many seconds."""
SETTLING_PERIODS = 2
"""After a slowdown, throttling is ignored for this many periods, while the period adapts."""
BURST_POLLS = 24
"""A closing node polls this often in the time of one round, so that polls leave it some budget."""
LOOK_SECONDS = 1.0
"""A waiting call asks the budget again this often, since the node may have begun to close."""
LONG_WAIT_SECONDS = 5.0
"""The log says why a call waits, if it waits for longer than this."""


class PacedMailbox(WrappedMailbox):
    """A mailbox wrapper that keeps a node within its share of a budget of requests.

    It delays calls beyond that share, and lengthens the poll interval if the store throttles
    requests. Used on the background thread.
    """

    def __init__(
        self,
        mailbox: Mailbox,
        settings: Settings,
        clock: Clock,
        emit: Callable[[Event], None],
        budget: RequestBudget,
    ) -> None:
        super().__init__(mailbox)
        self._budget = budget
        self._settings = settings
        self._clock = clock
        self._emit = emit
        self._queues = {is_read: asyncio.Lock() for is_read in (True, False)}
        """Calls that wait for the budget are made in the order of their arrival."""
        self._long_waits = 0
        self._periods = 0
        """The run's periods so far."""
        self._round_seconds = 0.0
        self._polls_a_round = POLLS_A_ROUND
        self._slowed_poll = 0.0
        self._slowed_at = clock.now()
        self._slowed_in: int | None = None
        """The period in which throttling last lengthened the poll interval."""

    @property
    def shortest_poll(self) -> float:
        """The shortest poll interval that the budget and the store's throttling allow."""
        recovered = (self._clock.now() - self._slowed_at) / RECOVERY_SECONDS
        state = self._budget.state
        polls = BURST_POLLS if state.is_burst else self._polls_a_round
        for_budget = min(state.least_round / polls, LONGEST_PAUSE)
        return max(self._slowed_poll * 0.5**recovered, for_budget)

    def least_poll(self, poller: RunPoller, *, fragments: int, is_adaptive: bool) -> float:
        """Note the run's size and speed, as ``poller`` knows them, and return ``shortest_poll``."""
        # With a fixed interval, only longer polls make a round wait for delayed snapshots.
        self._polls_a_round = POLLS_A_ROUND if is_adaptive else ROUND_POLLS
        self._periods = poller.next_round // fragments
        self._round_seconds = poller.round_seconds
        self._budget.follow_run(
            nodes=len(poller.roster.live) + len(poller.roster.merger_beats()),
            is_aggregator=poller.is_aggregator,
            next_round=poller.next_round,
            fragments=fragments,
        )
        return self.shortest_poll

    async def around[T](self, call: Call, act: Callable[[], Awaitable[T]]) -> T:
        """Make the call once the budget allows it, and slow down if the store throttles it."""
        is_read = call.operation == "get"
        if call.keys:  # deleting nothing takes no request
            await self._await_turn(call, is_read=is_read)
            self._budget.spend(1 + _parts(call.sent), is_read=is_read)
        try:
            answer = await act()
        except Throttled as error:
            self._slow_down(error)
            raise
        received = memoryview(answer).nbytes if isinstance(answer, Buffer) else 0
        self._budget.spend(_parts(received), is_read=is_read)
        return answer

    async def _await_turn(self, call: Call, *, is_read: bool) -> None:
        """A lease must not expire meanwhile. So only its listings wait, since polls make many."""
        self._budget.state.waiting += 1
        try:
            if not call.key.startswith(layout.LEASES):
                await self._wait_in_queue(is_read=is_read)
            elif call.operation == "list":
                await self._wait_behind_queue(self._settings.lease_every / 4)
        finally:
            self._budget.state.waiting -= 1

    async def _wait_in_queue(self, *, is_read: bool) -> None:
        arrived_at = self._clock.now()
        async with self._queues[is_read]:
            self._tell(self._clock.now() - arrived_at + self._budget.wait(is_read=is_read))
            while (wait := self._budget.wait(is_read=is_read)) > EXACTNESS:
                await self._clock.sleep(min(wait, LOOK_SECONDS))

    async def _wait_behind_queue(self, most: float) -> None:
        """Let the queued calls go first, or a node's listings could use up all of its share."""
        ends = self._clock.now() + most
        while True:
            is_behind = self._queues[False].locked()
            wait = LOOK_SECONDS if is_behind else self._budget.wait(is_read=False)
            wait = min(wait, ends - self._clock.now())
            if wait <= EXACTNESS:
                return
            await self._clock.sleep(min(wait, LOOK_SECONDS))

    def _tell(self, seconds: float) -> None:
        """Log the first long wait, the second, the fourth and so on."""
        if seconds > LONG_WAIT_SECONDS:
            self._long_waits += 1
            if is_due(self._long_waits):
                inform(f"a request waits {seconds:.0f} s, to keep the run within its request quota")

    def _slow_down(self, error: Throttled) -> None:
        """Double the poll interval, and so the duration of rounds that last only a few polls."""
        if self._slowed_in is None:
            self._emit(StoreThrottled(error=str(error)))
        elif self._periods < self._slowed_in + SETTLING_PERIODS:
            return
        of_round = min(self._round_seconds / ROUND_POLLS, self._settings.poll_interval)
        poll = max(self.shortest_poll, self._settings.shortest_poll, of_round)
        self._slowed_poll = min(2 * poll, LONGEST_PAUSE)
        self._slowed_at = self._clock.now()
        self._slowed_in = self._periods


def _parts(nbytes: int) -> int:
    """Return the maximum extra requests for a multipart transfer of an object of this size."""
    return 0 if nbytes <= WHOLE_BYTES else 1 + divide_up(nbytes, PART_BYTES)
