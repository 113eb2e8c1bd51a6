"""Reports learners that miss rounds, hold them up, train alone, or are gone for long."""

from collections import Counter, deque
from collections.abc import Iterator
from dataclasses import dataclass, field

from gradientmail.clock import Clock
from gradientmail.events import Event, LearnerMissing, RoundWaits, TrainsAlone, TrainsWithout
from gradientmail.events.base import together
from gradientmail.events.reporting import is_due
from gradientmail.exchange.records import RoundRecord
from gradientmail.learner.handoff import Handoff
from gradientmail.syncer.facts import DeltaSent, Fact, LeasesRead, QuorumLacking, RoundRead

MISSED = 3
"""A live learner is reported after it has missed this many rounds in a row, then twice as many."""
PAUSE_SECONDS = 600.0
"""A learner may publish nothing for this long without a warning, as when it evaluates or saves."""
ALONE = 8
"""A learner is reported as alone if no other has appeared in this many rounds from the start."""
REAL_SHARE, GONE_PERIODS = 0.1, 5
"""A learner with this share of the samples is reported once it is gone for so many periods."""
QUIET_SECONDS = 30.0
"""A round may wait this long without a warning, or 30 polls or three gaps if that is longer."""

TOO_SLOW = (
    "Waiting for it would cost the run more than its steps add. If the run needs its data, set "
    "quorum_size to the number of nodes"
)
ADVICE = (
    "That is normal while it evaluates or saves. Otherwise check that it calls session.step, and "
    "raise sync_every or quorum_size if it is slow"
)


@dataclass(slots=True)
class _Streak:
    """The rounds in a row that a learner has missed."""

    since: float
    count: int = 0
    tried: set[int] = field(default_factory=set)
    """The first few rounds that this node has published meanwhile."""
    last: deque[tuple[int, str | None]] = field(default_factory=lambda: deque(maxlen=MISSED))
    """The last few, each with the reason if the learner's snapshot was rejected."""
    is_due: bool = False


class Attendance:
    """Finds live learners that are in none of the last rounds.

    Only a node itself can tell a pause from a fault, so others report just rejected snapshots.
    The report waits for the next listing of the leases, since a learner that left is not missing.
    """

    def __init__(self, own: str, clock: Clock, handoff: Handoff) -> None:
        self._own, self._clock, self._handoff = own, clock, handoff
        self._streaks: dict[str, _Streak] = {}
        self._sent: DeltaSent | None = None
        self._is_too_slow = False
        self._times = deque[float](maxlen=MISSED + 1)
        """When the last rounds were read."""

    def observe(self, fact: Fact) -> Iterator[Event]:
        """Yield the warnings that ``fact`` makes due."""
        if isinstance(fact, DeltaSent):
            self._sent = fact
        elif isinstance(fact, RoundRead):
            self._count(fact)
        elif isinstance(fact, LeasesRead):
            due = sorted(who for who, one in self._streaks.items() if one.is_due)
            yield from together(self._event(who) for who in due if who in fact.live)

    def _count(self, fact: RoundRead) -> None:
        self._times.append(now := self._clock.now())
        missing = fact.live.difference(part.learner for part in fact.record.participants)
        if self._handoff.is_idle or self._handoff.is_out:
            missing -= {self._own}
        self._streaks = {who: self._streaks.get(who) or _Streak(now) for who in missing}
        reasons = dict(fact.record.rejected)
        for learner, streak in self._streaks.items():
            streak.count += 1
            streak.last.append((fact.record.round, reasons.get(learner)))
            if len(streak.tried) < MISSED:
                streak.tried.add(self._handoff.publishing)
            is_failing = len(streak.tried) >= MISSED or now - streak.since > PAUSE_SECONDS
            if (
                learner == self._own
                and (period := fact.record.period)
                and learner in period.too_slow
            ):
                # It is told once, and only if its snapshots reach no round.
                streak.is_due |= is_failing and not self._is_too_slow
                self._is_too_slow |= is_failing
                continue
            is_rejected = sum(why is not None for _, why in streak.last) > 1
            if is_rejected or (learner == self._own and is_failing):
                streak.is_due |= is_due(streak.count, MISSED)

    def _event(self, learner: str) -> LearnerMissing:
        streak = self._streaks[learner]
        streak.is_due = False
        rejected = tuple(dict.fromkeys(why for _, why in streak.last if why is not None))
        advice = TOO_SLOW if self._is_too_slow and learner == self._own else ADVICE
        why = f"it had published nothing when they closed{self._times_of(learner)}. {advice}"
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
        round_ = (self._times[-1] - self._times[0]) / (len(self._times) - 1)
        step, upload = self._sent.record.step_seconds or 0.0, self._sent.upload_seconds
        return f" (a round takes {round_:.2g} s, its step {step:.2g} s, its upload {upload:.2g} s)"


class Solitude:
    """Reports once that no other learner has come, as happens if the addresses differ."""

    def __init__(self, own: str, mailbox: str) -> None:
        self._own, self._mailbox = own, mailbox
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


class Departure:
    """Reports once that the run trains on without a learner, unless another has taken its place.

    With a queue or dealt data, no learner has data of its own, so there is nothing to report.
    """

    def __init__(self, fragments: int, handoff: Handoff) -> None:
        self._fragments, self._handoff, self._has_told = fragments, handoff, False
        self._records: list[RoundRecord] = []
        """Those of the present period."""
        self._periods = deque[tuple[Counter[str], int]](maxlen=GONE_PERIODS + 2)
        """Each period's samples by learner, and the most learners in one of its rounds."""
        self._absent: TrainsWithout | None = None
        """The warning, while its learner holds a lease and may only be pausing."""

    def observe(self, fact: Fact) -> Iterator[Event]:
        """Yield the warning if ``fact`` makes it due."""
        is_shared = self._handoff.has_queue or self._handoff.shares_data
        if self._has_told or is_shared or not isinstance(fact, RoundRead):
            return
        if self._absent is not None and fact.record.part_of(self._absent.learner):
            self._absent = None
        self._count(fact.record)
        if self._absent is not None and self._absent.learner not in fact.live | fact.out:
            self._has_told = True
            yield self._absent

    def _count(self, newest: RoundRecord) -> None:
        self._records.append(newest)
        if len(self._records) < self._fragments:
            return
        samples = Counter[str]()
        for record in self._records:
            samples.update({one.learner: one.tokens for one in record.participants})
        self._periods.append((samples, max(len(one.participants) for one in self._records)))
        self._records.clear()
        # A learner's last period may be a short one, so the one before gives its share.
        (then, learners), since = self._periods[0], list(self._periods)[2:]
        if len(since) < GONE_PERIODS or since[-1][1] >= learners:
            return
        for learner, count in then.most_common():
            share = count / (then.total() or 1)
            if share >= REAL_SHARE and not any(learner in period for period, _ in since):
                self._absent = TrainsWithout(learner=learner, share=share, periods=GONE_PERIODS)
                return


class Waiting:
    """Reports a round that has snapshots but no quorum, and again whenever its wait doubles."""

    def __init__(self, quorum_size: int, poll_interval: float, clock: Clock) -> None:
        self._quorum_size, self._poll, self._clock = quorum_size, poll_interval, clock
        self._round, self._since, self._told = -1, 0.0, 0.0

    def observe(self, fact: Fact) -> Iterator[Event]:
        """Yield the warning if ``fact`` makes it due."""
        if not isinstance(fact, QuorumLacking) or not (fact.accepted or fact.rejected):
            return
        if fact.round != self._round:
            self._round, self._since, self._told = fact.round, self._clock.now(), 0.0
        waited = self._clock.now() - self._since
        if waited >= max(QUIET_SECONDS, 30 * self._poll, 3 * fact.gap_seconds, 2 * self._told):
            self._told = waited
            yield RoundWaits(
                round=fact.round,
                seconds=waited,
                accepted=tuple(sorted(fact.accepted)),
                rejected=tuple(sorted(fact.rejected)),
                missing=tuple(sorted(fact.live.difference(fact.accepted, fact.rejected))),
                quorum_size=self._quorum_size,
            )
