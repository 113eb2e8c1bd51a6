"""Warns of nodes (learners) that miss rounds, hold them up, train alone, or are gone for long."""

from collections import Counter, deque
from collections.abc import Iterator
from dataclasses import dataclass, field

from gradientmail.core.exchange.records import RoundRecord
from gradientmail.core.syncer.facts import DeltaSent, Fact, LeasesRead, QuorumLacking, RoundRead
from gradientmail.events import Event, LearnerMissing, RoundWaits, TrainsAlone, TrainsWithout
from gradientmail.events.base import together
from gradientmail.events.reporting import is_due
from gradientmail.features.departures.node_states import PAUSE_SECONDS
from gradientmail.features.job.state import JobState
from gradientmail.features.timing.fields import TimedRound
from gradientmail.utils.clock import Clock

MISSED = 3
"""A live learner is reported after it has missed this many rounds in a row, then twice as many."""
ALONE = 8
"""A learner is reported as alone if no other has appeared in this many rounds from the start."""
REAL_SHARE = 0.1
"""A learner's absence is worth a warning if it had at least this share of the samples."""
GONE_PERIODS = 5
"""A learner's absence is reported after this many periods."""
QUIET_SECONDS = 30.0
"""A round may wait this long without a warning, or 30 polls or three gaps if that is longer."""

TOO_SLOW = (
    "Waiting for it would cost the run more than its steps contribute. If the run needs its data, "
    "set quorum_size to the number of nodes"
)
TOO_LATE = "Its snapshots come too late: raise sync_every or quorum_size"
PAUSING = "That is normal while it evaluates or saves. Otherwise check that it calls session.step"


@dataclass(slots=True)
class _Streak:
    """The consecutive rounds that one live node has not contributed to."""

    since: float
    count: int = 0
    tried: set[int] = field(default_factory=set)
    """The first few rounds that this node has published meanwhile."""
    last: deque[tuple[int, str | None]] = field(default_factory=lambda: deque(maxlen=MISSED))
    """The last few missed rounds, each with the reason if the learner's snapshot was rejected."""
    is_due: bool = False
    """Whether a warning waits for the next listing of the leases."""


class Attendance:
    """Warns of live nodes that have contributed to none of the last rounds.

    Only a node itself can tell a pause from a fault, so others report just rejected snapshots.
    The report waits for the next listing of the leases, since a node that has left is not missing.
    """

    def __init__(self, own: str, clock: Clock, job: JobState) -> None:
        self._own = own
        self._clock = clock
        self._job = job
        self._streaks: dict[str, _Streak] = {}
        self._sent: DeltaSent | None = None
        self._is_too_slow = False
        self._read_times = deque[float](maxlen=MISSED + 1)
        """When the last rounds were read."""

    def observe(self, fact: Fact) -> Iterator[Event]:
        """Yield the warnings that ``fact`` makes due."""
        if isinstance(fact, DeltaSent):
            self._sent = fact
        elif isinstance(fact, RoundRead):
            self._count(fact)
        elif isinstance(fact, LeasesRead):
            due = sorted(learner for learner, streak in self._streaks.items() if streak.is_due)
            yield from together(self._event(learner) for learner in due if learner in fact.live)

    def _count(self, fact: RoundRead) -> None:
        now = self._clock.now()
        self._read_times.append(now)
        missing = fact.live.difference(part.learner for part in fact.record.participants)
        if self._job.is_idle or self._job.is_out:
            missing -= {self._own}
        self._streaks = {learner: self._streaks.get(learner) or _Streak(now) for learner in missing}
        reasons = dict(fact.record.rejected)
        period = TimedRound.of(fact.record).period
        too_slow = period.too_slow if period else ()
        for learner, streak in self._streaks.items():
            streak.count += 1
            streak.last.append((fact.record.round, reasons.get(learner)))
            if len(streak.tried) < MISSED:
                streak.tried.add(self._job.shared.publishing)
            is_failing = len(streak.tried) >= MISSED or now - streak.since > PAUSE_SECONDS
            if learner == self._own and learner in too_slow:
                # It is told once, and only if its snapshots reach no round.
                if is_failing and not self._is_too_slow:
                    streak.is_due = True
                    self._is_too_slow = True
                continue
            rejections = [reason for _, reason in streak.last if reason is not None]
            has_fault = len(rejections) > 1 or (learner == self._own and is_failing)
            if has_fault and is_due(streak.count, MISSED):
                streak.is_due = True

    def _event(self, learner: str) -> LearnerMissing:
        streak = self._streaks[learner]
        streak.is_due = False
        rejected = tuple(dict.fromkeys(why for _, why in streak.last if why is not None))
        advice = TOO_LATE if len(streak.tried) >= MISSED else PAUSING
        if self._is_too_slow and learner == self._own:
            advice = TOO_SLOW
        why = f"it had published nothing when they were merged{self._times_of(learner)}. {advice}"
        return LearnerMissing(
            learner=learner,
            rounds=tuple(number for number, _ in streak.last),
            missed=streak.count,
            rejected=rejected,
            why=f"its snapshots were rejected ({', '.join(rejected)})" if rejected else why,
        )

    def _times_of(self, learner: str) -> str:
        if learner != self._own or self._sent is None:
            return ""
        round_ = (self._read_times[-1] - self._read_times[0]) / (len(self._read_times) - 1)
        step = self._sent.record.step_seconds or 0.0
        upload = self._sent.upload_seconds
        return f" (a round takes {round_:.2g} s, its step {step:.2g} s, its upload {upload:.2g} s)"


class Solitude:
    """Warns once that no other node has joined, as happens if their mailbox addresses differ."""

    def __init__(self, own: str, mailbox: str) -> None:
        self._own = own
        self._mailbox = mailbox
        self._rounds: int | None = 0
        """The rounds from round 0 on without company; None if there is nothing to report."""

    def observe(self, fact: Fact) -> Iterator[Event]:
        """Yield the warning if ``fact`` makes it due."""
        if self._rounds is None or not isinstance(fact, RoundRead | LeasesRead):
            return
        if fact.live != {self._own}:
            self._rounds = None
        elif isinstance(fact, RoundRead):
            is_alone = all(part.learner == self._own for part in fact.record.participants)
            is_next = is_alone and fact.record.round == self._rounds
            self._rounds = self._rounds + 1 if is_next else None
        elif self._rounds >= ALONE:
            yield TrainsAlone(learner=self._own, rounds=self._rounds, mailbox=self._mailbox)
            self._rounds = None


@dataclass(frozen=True, slots=True)
class _PeriodAttendance:
    """The nodes that have contributed to the rounds of one sync interval, and their samples."""

    samples: Counter[str]
    most_learners: int
    """The most learners in one of the period's rounds."""


class LeavingNotice:
    """Warns once that the run trains on without a node's data, unless another has taken its place.

    With data sharding or a shared queue, no node has data of its own, so it reports nothing.
    """

    def __init__(self, fragments: int, job: JobState) -> None:
        self._fragments = fragments
        self._job = job
        self._has_warned = False
        self._records: list[RoundRecord] = []
        """The records of the present period."""
        self._periods = deque[_PeriodAttendance](maxlen=GONE_PERIODS + 2)
        self._absent: TrainsWithout | None = None
        """The warning, while its learner holds a lease and may only be pausing."""

    def observe(self, fact: Fact) -> Iterator[Event]:
        """Yield the warning if ``fact`` makes it due."""
        if self._has_warned or self._job.shares_data or not isinstance(fact, RoundRead):
            return
        if self._absent is not None and fact.record.part_of(self._absent.learner):
            self._absent = None
        self._count(fact.record)
        if self._absent is not None and self._absent.learner not in fact.live | fact.out:
            self._has_warned = True
            yield self._absent

    def _count(self, newest: RoundRecord) -> None:
        self._records.append(newest)
        if len(self._records) < self._fragments:
            return
        samples = Counter[str]()
        for record in self._records:
            samples.update({part.learner: part.tokens for part in record.participants})
        most_learners = max(len(record.participants) for record in self._records)
        self._periods.append(_PeriodAttendance(samples, most_learners))
        self._records.clear()
        # A learner's last period may be a short one, so the one before gives its share.
        before = self._periods[0]
        since = list(self._periods)[2:]
        if len(since) < GONE_PERIODS or since[-1].most_learners >= before.most_learners:
            return
        for learner, count in before.samples.most_common():
            share = count / (before.samples.total() or 1)
            if share >= REAL_SHARE and not any(learner in period.samples for period in since):
                self._absent = TrainsWithout(learner=learner, share=share, periods=GONE_PERIODS)
                return


class QuorumWait:
    """Reports a round that has snapshots but no quorum, and again whenever its wait doubles."""

    def __init__(self, quorum_size: int, poll_interval: float, clock: Clock) -> None:
        self._quorum_size = quorum_size
        self._poll = poll_interval
        self._clock = clock
        self._round = -1
        self._since = 0.0
        self._reported_wait = 0.0

    def observe(self, fact: Fact) -> Iterator[Event]:
        """Yield the warning if ``fact`` makes it due."""
        if not isinstance(fact, QuorumLacking) or not (fact.accepted or fact.rejected):
            return
        if fact.round != self._round:
            self._round = fact.round
            self._since = self._clock.now()
            self._reported_wait = 0.0
        waited = self._clock.now() - self._since
        if waited >= max(
            QUIET_SECONDS, 30 * self._poll, 3 * fact.gap_seconds, 2 * self._reported_wait
        ):
            self._reported_wait = waited
            yield RoundWaits(
                round=fact.round,
                seconds=waited,
                accepted=tuple(sorted(fact.accepted)),
                rejected=tuple(sorted(fact.rejected)),
                missing=tuple(sorted(fact.live.difference(fact.accepted, fact.rejected))),
                quorum_size=self._quorum_size,
            )
