"""When to expect the next commit, from the times of those before it.

Each poll costs requests. Rounds are about evenly spaced, so a node polls rarely until shortly
before the next commit is due, and then at every ``poll_interval``. It tracks the mean time between
commits and the mean deviation from it, as TCP does for round trips (RFC 6298). Frequent polling
begins four deviations before the mean time has passed.
"""

from collections.abc import Sequence

from gradientmail.exchange.records import Estimates

GAIN = 0.3
"""The newest round has this weight in the moving averages of round time and deviation."""

SOONER_POLLS = 2
"""Frequent polling begins at least this many poll intervals before a commit is expected."""

LONGEST_PAUSE_SECONDS = 30.0
"""The most seconds between polls while no commit is due, unless ``poll_interval`` is longer."""

LEAST_PAUSE = 0.01
"""The shortest wait, as a share of ``poll_interval``. A clock may round a shorter one to zero."""


class Rhythm:
    """The pace of commits as one node sees them, on its own clock."""

    def __init__(self, poll_interval: float, now: float) -> None:
        """Without a commit yet, the next one may come at any time."""
        self._poll_interval = poll_interval
        self._began = now
        self._advanced_at: float | None = None
        self.round_seconds: float | None = None
        """Mean seconds from one commit to the next; None before the second commit."""
        self._deviation = 0.0
        self._margin = float(SOONER_POLLS * poll_interval)
        """Seconds that a commit may come early or late without being unusual."""

    def advance(self, now: float) -> None:
        """Count a commit. Commits seen at the same moment do not change the means."""
        if self._advanced_at is not None and now > self._advanced_at:
            took = now - self._advanced_at
            if self.round_seconds is None:
                self.round_seconds, self._deviation = took, took / 8
            else:
                error = took - self.round_seconds
                self.round_seconds += GAIN * error
                self._deviation += GAIN * (abs(error) - self._deviation)
            self._margin = max(SOONER_POLLS * self._poll_interval, 4 * self._deviation)
        self._advanced_at = now

    def waited(self, now: float) -> float:
        """Seconds since the last commit, or since the beginning."""
        return now - (self._began if self._advanced_at is None else self._advanced_at)

    @property
    def late_at(self) -> float:
        """The time from which the next commit counts as late.

        That is its expected time plus the margin, or plus half a round if that is less.
        """
        began = self._began if self._advanced_at is None else self._advanced_at
        if self.round_seconds is None:
            return began + 1.5 * self._poll_interval
        return began + self.round_seconds + min(self._margin, self.round_seconds / 2)

    def due_in(self, now: float) -> float:
        """Seconds until the earliest usual time for the next commit; 0 if it may come now."""
        if self.round_seconds is None or self._advanced_at is None:
            return 0.0
        return max(self._advanced_at + self.round_seconds - self._margin - now, 0.0)

    def pause(self, now: float) -> float:
        """Seconds until the next poll: ``poll_interval`` when a commit is due, else longer.

        A longer pause is capped by ``due_in``, an eighth of a round, and ``LONGEST_PAUSE_SECONDS``.
        """
        due = self.due_in(now)
        if not due or self.round_seconds is None:
            return self._poll_interval
        longest = min(self.round_seconds / 8, LONGEST_PAUSE_SECONDS)
        return max(min(due, longest), self._poll_interval)


class Turn:
    """Decides when a learner polls for others' snapshots of its next round.

    Those snapshots can make the round due earlier. Usually the round is due within one poll
    interval anyway, and the learner saves the requests. If steps have slowed down and that interval
    has passed, it polls after all.
    """

    def __init__(self, poll_interval: float) -> None:
        self._poll_interval = poll_interval
        self._number: int | None = None
        self._since = 0.0

    def pause(self, number: int | None, due_seconds: float, now: float) -> float:
        """Seconds until the next poll for snapshots; the longest pause if ``number`` is None.

        ``number`` is the learner's next round. At the learner's last update, that round was due in
        ``due_seconds``.
        """
        if self._number != number:
            self._number, self._since = number, now
        if number is None:
            return LONGEST_PAUSE_SECONDS
        left = self._since + self._poll_interval - now
        is_time = due_seconds > self._poll_interval or left <= LEAST_PAUSE * self._poll_interval
        return 0.0 if is_time else left


DECAY = 0.1

RECENT = 3
"""An average duration is capped at the longest duration among this many recent rounds."""


def moving_average(old: float | None, value: float | None) -> float | None:
    """Update an exponential moving average, in which ``value`` has the weight ``DECAY``.

    The first value starts the average. A ``value`` of None changes nothing.
    """
    if value is None:
        return old
    return value if old is None else (1 - DECAY) * old + DECAY * value


def outlived(average: float | None, recent: Sequence[float]) -> float | None:
    """Cap the average at the largest of ``RECENT`` recent values.

    Otherwise one slow round, such as the first, would inflate the average for dozens of rounds.
    """
    if average is None or len(recent) < RECENT:
        return average
    return min(average, max(recent))


FIRST_POLLS = 3
"""A run's first rounds stay open for one gap plus this many poll intervals."""


def first_grace_seconds(step: float | None, *, gap: int, poll_interval: float) -> float:
    """How long a run's first rounds wait for live learners after their quorum.

    Learners that start together then miss no round. An idle one delays a round by at most this.
    """
    return gap * (step or 0.0) + FIRST_POLLS * poll_interval


LEAST_STEPS = 1.5
"""The shortest grace includes the time of this many average steps.

If one of two learners is half as fast as the other, that is enough for it to finish a step.
"""


def least_grace_seconds(estimates: Estimates, *, gap: int, poll_interval: float) -> float:
    """The shortest grace, for rounds that have no time to spare. It never exceeds one gap.

    A slower learner needs a poll to see that the round is closing. It then finishes its step and
    uploads its snapshot. The upload takes about as long as a commit. The closer needs another poll
    to find the snapshot. With less time, a learner that is late once would stay late.
    """
    step, upload = estimates.step or 0.0, estimates.sync or 0.0
    return min(2 * poll_interval + LEAST_STEPS * step + upload, gap * step)


def grace_seconds(estimates: Estimates, *, gap: int, in_flight: int, overlap: int | None) -> float:
    """How long a round stays open after its quorum, 0 while an estimate is missing.

    It is half of the slack: the time that learners can train without the commit, less the time that
    closing takes. It never exceeds one gap.
    """
    step, quorum, sync = estimates.step, estimates.quorum, estimates.sync
    if step is None or quorum is None or sync is None:
        return 0.0
    ahead = in_flight * gap if overlap is None else min(in_flight * gap, overlap)
    return min(max(ahead * step - (quorum + sync), 0.0) / 2, gap * step)
