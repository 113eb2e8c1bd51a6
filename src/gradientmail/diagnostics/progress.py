"""Reports the run's loss and speed at growing intervals."""

from collections import deque
from collections.abc import Callable, Iterator

from gradientmail.clock import Clock
from gradientmail.events import Event, TrainingProgress
from gradientmail.exchange.curves import mean_loss, mean_speed, period_limit, period_steps
from gradientmail.exchange.records import RoundRecord
from gradientmail.syncer.facts import Fact, RoundRead

FIRST_SECONDS = 5.0
"""The first report comes after this many seconds."""
LONGEST_SECONDS = 60.0
"""The interval between reports doubles up to this many seconds."""
SAMPLED = 32
"""A report is computed from this many learners at most."""


class Summary:
    """Sums up the last two periods, when a round is committed and a report is due."""

    def __init__(
        self,
        fragments: int,
        clock: Clock,
        exchange_share: Callable[[], float],
        total: int | None = None,
    ) -> None:
        self._fragments = fragments
        self._clock = clock
        self._exchange_share = exchange_share
        self._total = total
        self._records = deque[RoundRecord](maxlen=2 * fragments + 1)
        self._reported_at = clock.now()
        self._interval = FIRST_SECONDS

    def observe(self, fact: Fact) -> Iterator[Event]:
        """Yield a report if ``fact`` makes one due."""
        if not isinstance(fact, RoundRead):
            return
        self._records.append(fact.record)
        now = self._clock.now()
        if now >= self._reported_at + self._interval:
            self._reported_at = now
            self._interval = min(2 * self._interval, LONGEST_SECONDS)
            records = list(self._records)
            speed = mean_speed(records, SAMPLED)
            total = self._total or 0
            done = min(fact.record.samples_so_far, total)
            yield TrainingProgress(
                round=fact.record.round,
                learners=len(fact.live),
                loss=mean_loss(records[-self._fragments :], SAMPLED),
                samples_per_second=speed,
                exchange_share=min(self._exchange_share(), 1.0),
                period=period_steps(records, self._fragments),
                limit=period_limit(fact.record),
                progress=done / total if total else None,
                seconds_left=(total - done) / speed if total and speed else None,
            )
