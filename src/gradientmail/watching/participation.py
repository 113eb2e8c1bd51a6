"""Finds learners that miss rounds, train alone, or publish unchanging or parallel deltas.

Pure bookkeeping over the records that every node reads. Reports come at doubling intervals.
"""

from collections import deque
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

from gradientmail.events import DeltasParallel, LearnerMissing
from gradientmail.events.base import together
from gradientmail.events.reporting import is_due
from gradientmail.exchange.records import RoundRecord, SnapshotRecord

MISSED = 3
"""A live learner is first reported as missing after it misses this many rounds in a row."""

ALIKE = 3
"""Parallel deltas are first reported after this many rounds in a row."""

PARALLEL = 0.99
"""The mean cosine above which deltas count as parallel."""

STILL_PARALLEL = 0.9
"""After the first report, deltas still count as parallel above this lower mean cosine.

Even on equal data, snapshots taken one step apart have a cosine of only 0.93.
"""

ALONE = 8
"""A learner is reported as alone if no other has appeared in this many rounds from the start."""

FEW_POLLS = 5
"""If a round lasts fewer poll intervals than this, reports advise lowering ``poll_interval``."""

REJECTED = {
    "zero_steps": "its parameters are not finite, and its own log names them",
    "schema": "it trains another model than the run's",
    "stale": "they start from old versions: it loads commits too late, or cannot read them",
    "missing": "their payloads are not in the mailbox",
    "corrupt": "their payloads arrive damaged, or hold values that are not finite",
}
"""An explanation of each reason for which a snapshot is rejected."""


@dataclass(slots=True)
class _Streak:
    """A count of consecutive rounds, with the numbers and details of the last few."""

    count: int = 0
    last: deque[tuple[int, Any]] = field(default_factory=lambda: deque(maxlen=max(MISSED, ALIKE)))

    def add(self, number: int, shown: object) -> None:
        self.count += 1
        self.last.append((number, shown))


class Movement:
    """Detects deltas that never change, such as those of a model that is not being trained.

    Each delta is compared with the previous delta of the same fragment. Any change resets the
    count, so a model is not reported if only some of its fragments are frozen.
    """

    def __init__(self, fragments: int) -> None:
        self._fragments = fragments
        self._last: dict[int, str] = {}
        self._unchanged = 0

    def stands_still(
        self, fragment: int, record: SnapshotRecord, squares: Mapping[str, float] | None
    ) -> int:
        """Return the number of unchanged deltas in a row if a report is due, else 0.

        ``squares`` holds each tensor's sum of squares, if known. If it shows that the delta is not
        zero, the delta counts as changed.
        """
        sha256, moved = record.payload.sha256, any((squares or {}).values())
        same = self._last.get(fragment) == sha256 and record.steps > 0 and not moved
        self._last[fragment] = sha256
        self._unchanged = self._unchanged + 1 if same else 0
        return self._unchanged if is_due(self._unchanged, max(self._fragments, ALIKE)) else 0


class Attendance:
    """Tracks which learners take part in the rounds. Used on the loop's thread."""

    def __init__(self, always_parallel: Collection[int] = ()) -> None:
        """The cosines of the fragments in ``always_parallel`` are ignored."""
        self._always_parallel = always_parallel
        self._missed: dict[str, _Streak] = {}
        """For each live learner: the rounds in a row that it missed, with any rejection reasons."""
        self._alike = _Streak()
        """The rounds in a row whose deltas were parallel, with their cosines."""
        self._alone = 0
        """The number of rounds, from round 0 on, in which this learner has been alone.

        It becomes -1 if another learner appears, or if this node did not see the earlier rounds.
        """
        self.may_be_alone = False
        """Whether ``TrainsAlone`` is due. A fresh listing of the leases must still confirm it."""
        self.suspects: set[str] = set()
        """The learners that have missed enough rounds to be reported now."""

    def observe(self, record: RoundRecord, live: Collection[str]) -> None:
        """Count the next record, given the learners that were live."""
        missing = set(live).difference(part.learner for part in record.participants)
        reasons = dict(record.rejected)
        for learner in self._missed.keys() - missing:
            del self._missed[learner]
        for learner in missing:
            streak = self._missed.setdefault(learner, _Streak())
            streak.add(record.round, reasons.get(learner))
            if is_due(streak.count, MISSED):
                self.suspects.add(learner)
        self.suspects &= missing
        if record.fragment in self._always_parallel:
            return
        if record.cosine is not None and len(record.participants) > 1:
            if record.cosine <= (PARALLEL if self._alike.count < ALIKE else STILL_PARALLEL):
                self._alike = _Streak()
            else:
                self._alike.add(record.round, record.cosine)

    def parallel(self, record: RoundRecord) -> DeltasParallel | None:
        """The warning about parallel deltas, if the record just observed makes it due."""
        last = self._alike.last
        if not last or last[-1][0] != record.round or not is_due(self._alike.count, ALIKE):
            return None
        rounds, cosines = zip(*last, strict=True)
        return DeltasParallel(rounds=rounds, cosine=min(cosines))

    def notice_alone(self, record: RoundRecord, live: Collection[str], own: str) -> None:
        """Count the rounds from the run's start in which ``own`` has been the only learner."""
        company = {*live, *(part.learner for part in record.participants)} - {own}
        still = record.round == self._alone and not company
        self._alone = self._alone + 1 if still else -1
        self.may_be_alone = self._alone == ALONE or (self.may_be_alone and still)

    def is_alone(self, live: Collection[str], own: str) -> bool:
        """Whether to report ``TrainsAlone`` now. True only once; ``live`` must be fresh."""
        told, self.may_be_alone = self.may_be_alone and not set(live) - {own}, False
        return told

    def missing(
        self, live: Collection[str], own: str, explain: Callable[[], str]
    ) -> list[LearnerMissing]:
        """Return an event for each of the ``suspects`` that is still live.

        ``own`` is this node's learner. If it is among them, ``explain`` says why it missed rounds.
        """
        told, self.suspects = sorted(self.suspects & set(live)), set()
        return together(
            self._event(who, explain if who == own else lambda: _SILENT) for who in told
        )

    def _event(self, learner: str, explain: Callable[[], str]) -> LearnerMissing:
        streak = self._missed[learner]
        rejected = tuple(dict.fromkeys(why for _, why in streak.last if why is not None))
        if rejected:
            text = REJECTED.get(rejected[-1], "the reason is not known to this version")
            why = f"its snapshots were rejected ({', '.join(rejected)}): {text}"
        else:
            why = explain()
        return LearnerMissing(
            learner=learner,
            rounds=tuple(number for number, _ in streak.last),
            missed=streak.count,
            rejected=rejected,
            why=why,
        )


_SILENT = (
    "it had published nothing when they closed. That is normal while it evaluates, saves or is "
    "still joining. Otherwise it may have died (then its lease will expire), be cut off from the "
    "mailbox, be slower than the rounds, poll too rarely (poll_interval), or not call "
    "session.step; its own log says more"
)
_PAUSED = (
    "That is normal while it evaluates or saves; to miss fewer rounds, make them rarer "
    "(sync_every) or raise quorum_size"
)


def explain_pause(seconds: float, seconds_ago: float, round_seconds: float) -> str | None:
    """Describe a pause that has ended, if it is long and recent enough to explain missed rounds."""
    if seconds < round_seconds or seconds_ago > MISSED * round_seconds:
        return None
    shown = f"{seconds:.0f}" if seconds >= 10 else f"{seconds:.2g}"
    return f"{shown} s passed between two of its steps. {_PAUSED}"


def explain_silence(
    *,
    round_seconds: float,
    step_seconds: float,
    poll_interval: float,
    upload_seconds: float,
    late: bool,
    idle: bool,
) -> str:
    """Explain why this node misses rounds, and what to change.

    ``late`` means that its last snapshot arrived after the round had closed. ``idle`` means that it
    made no step during a whole round.
    """
    pace = f"a round takes {round_seconds:.2g} s"
    sooner = ", lower poll_interval" if poll_interval * FEW_POLLS > round_seconds else ""
    if late and upload_seconds >= max(step_seconds, poll_interval / 2):  # the upload dominates
        return (
            f"its deltas reach the mailbox only after the rounds have closed ({pace}); make "
            f"uploads smaller (delta_dtype, compression) or rounds rarer (sync_every){sooner}, or "
            "raise quorum_size"
        )
    if idle and not step_seconds:
        return (
            "session.step was never called here; call it after every optimizer step. If the loop "
            "already calls it, the first steps are just slow"
        )
    if step_seconds > max(round_seconds, poll_interval) and not idle:
        return (
            f"its steps are too slow ({pace}, a step here {step_seconds:.2g} s); give it smaller "
            "batches, make rounds rarer (sync_every), or raise quorum_size"
        )
    if idle:
        return (
            f"session.step was not called during the last round ({pace}, a step here "
            f"{step_seconds:.2g} s). {_PAUSED}. If it has finished training, close its session"
        )
    if poll_interval * 2 > round_seconds:
        return (
            f"it polls the mailbox every {poll_interval:g} s while {pace}, and so finds a round "
            "only after it has closed; lower poll_interval, or make rounds rarer (sync_every)"
        )
    if not step_seconds:
        return f"its first steps are still under way ({pace})"
    return (
        f"they close before its delta is due ({pace}, a step here {step_seconds:.2g} s); raise "
        f"quorum_size, so that rounds wait for it{sooner}, or raise in_flight or sync_every"
    )


class Waiting:
    """Decides when to report that a round waits for learners: at growing intervals."""

    def __init__(self) -> None:
        self._since: float | None = None
        self._next = 0.0

    def overdue(self, now: float, patience: float) -> float | None:
        """If a report is due, return the seconds since the first call; else None.

        The first report is due after ``patience`` seconds, and another whenever the wait doubles.
        """
        if self._since is None:
            self._since, self._next = now, now + patience
        if now < self._next:
            return None
        waited = now - self._since
        self._next = now + waited
        return waited
