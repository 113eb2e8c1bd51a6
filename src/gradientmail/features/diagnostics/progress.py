"""Reports the run's loss and speed at growing intervals, and its mean speed at the end."""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from time import monotonic

from gradientmail.core.exchange.records import RoundRecord
from gradientmail.core.syncer.facts import Fact, RoundRead
from gradientmail.events import Event, TrainingProgress
from gradientmail.events.units import SAMPLES
from gradientmail.features.diagnostics.curves import mean_speed, period_limit, period_steps
from gradientmail.features.job.fields import JobRound
from gradientmail.features.job.state import JobState
from gradientmail.features.metrics.fields import mean_loss
from gradientmail.utils.clock import Clock

FIRST_SECONDS = 5.0
"""The first report comes after this many seconds."""
LONGEST_SECONDS = 60.0
"""The interval between reports doubles up to this many seconds."""
SAMPLED = 32
"""A report is computed from this many learners at most."""


class ProgressReporter:
    """Reports the run's loss, speed and progress over the last two sync intervals, now and then."""

    def __init__(
        self,
        own: str,
        fragments: int,
        clock: Clock,
        exchange_share: Callable[[], float],
        total: int | None = None,
        unit: str = SAMPLES,
    ) -> None:
        self._own = own
        self._fragments = fragments
        self._clock = clock
        self._exchange_share = exchange_share
        self._total = total
        self._unit = unit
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
            own_speed = _speed_of(self._own, records)
            total = self._total or 0
            done = min(JobRound.of(fact.record).samples_so_far, total)
            yield TrainingProgress(
                round=fact.record.round,
                learners=_most_together(records, fact.live),
                loss=mean_loss(records[-self._fragments :], SAMPLED),
                samples_per_second=speed,
                exchange_share=min(self._exchange_share(), 1.0),
                period=period_steps(records, self._fragments),
                limit=period_limit(fact.record),
                progress=done / total if total else None,
                seconds_left=(total - done) / speed if total and speed else None,
                own_samples_per_second=min(own_speed, speed) if own_speed and speed else None,
                unit=self._unit,
            )


def _most_together(records: Sequence[RoundRecord], live: frozenset[str]) -> int:
    """The most live nodes in one round. A killed process stays live until its lease expires."""
    together = (sum(part.learner in live for part in record.participants) for record in records)
    return max(*together, 1)


def _speed_of(learner: str, records: Sequence[RoundRecord]) -> float | None:
    """One node's samples a second, measured like those of the run."""
    alone = list[RoundRecord]()
    for record in records:
        part = record.part_of(learner)
        alone.append(replace(record, participants=(part,) if part else ()))
    return mean_speed(alone)


class MeanSpeeds:
    """Measures the mean samples per second of the run and of this node, from its creation on."""

    def __init__(self, job: JobState) -> None:
        self._job = job
        self._began = monotonic()
        self._committed = job.length.committed
        self._own = job.counts.tokens

    def read(self) -> tuple[float, float] | tuple[None, None]:
        """The run's speed and this node's; None for both if the node has made no step."""
        own = self._job.counts.tokens - self._own
        if own <= 0:
            return None, None
        of_run = max(self._job.length.committed - self._committed, own)  # commits lag behind
        seconds = monotonic() - self._began
        return of_run / seconds, own / seconds
