"""When to expect the next commit, from the times of those before it.

Each poll costs requests. Rounds are about evenly spaced, so a node polls rarely until shortly
before the next commit is due, and then at every ``poll_interval``. It tracks the mean time between
commits and the mean deviation from it, as TCP does for round trips (RFC 6298). Frequent polling
begins four deviations before the next commit is expected.
"""

from collections import deque
from collections.abc import Sequence

from gradientmail.exchange.records import Estimates

GAIN = 0.3
"""The newest round has this weight in the moving averages of round time and deviation."""

SOONER_POLLS = 2
"""Frequent polling begins at least this many poll intervals before a commit is expected."""

LONGEST_PAUSE_SECONDS = 30.0
"""Polls are at most this many seconds apart, unless ``poll_interval`` is longer."""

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
        """A commit that is up to this many seconds early or late still counts as on time."""

    def advance(self, now: float) -> None:
        """Count a commit. Commits seen at the same moment do not change the means."""
        if self._advanced_at is not None and now > self._advanced_at:
            took = now - self._advanced_at
            if self.round_seconds is None:
                self.round_seconds, self._deviation = took, took / 8
                margin = took  # one round is no basis for polling less: it may include a pause
            else:
                error = took - self.round_seconds
                self.round_seconds += GAIN * error
                self._deviation += GAIN * (abs(error) - self._deviation)
                margin = 4 * self._deviation
            self._margin = max(SOONER_POLLS * self._poll_interval, margin)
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
        """Seconds until the next commit is expected, minus the margin; never below 0."""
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


HELD_POLLS = 4
"""A snapshot is held up if it waits twice as long as usual, plus this many poll intervals."""


class CommitWait:
    """Times how long this node's snapshots wait for their commits.

    After a pause in training, ``Rhythm`` expects long rounds and is slow to call one late. A pause
    before a snapshot is not part of this wait.
    """

    def __init__(self, poll_interval: float) -> None:
        self._poll_interval = poll_interval
        self._since: float | None = None
        self._recent = deque([0.0], maxlen=RECENT)

    def begin(self, now: float) -> None:
        """Note that the open round has this node's snapshot. A repeated call changes nothing."""
        if self._since is None:
            self._since = now

    def end(self, now: float) -> None:
        """Note a commit."""
        if self._since is not None:
            self._recent.append(now - self._since)
        self._since = None

    def needs_check(self, now: float, checked_at: float) -> bool:
        """Whether the snapshot is held up, and its wait has doubled since the last check."""
        if self._since is None:
            return False
        patience = 2 * min(self._recent) + HELD_POLLS * self._poll_interval
        return now - self._since >= max(patience, 2 * (checked_at - self._since))


class Turn:
    """Decides when a learner polls for others' snapshots of its next round.

    Those snapshots can make the round due earlier. If the round will be due within one poll
    interval anyway, as it usually is, the learner does not poll. If that interval passes and the
    round is still not due, because steps have slowed down, the learner starts to poll.
    """

    def __init__(self, poll_interval: float) -> None:
        self._poll_interval = poll_interval
        self._number: int | None = None
        self._since = 0.0

    def pause(self, number: int | None, due_seconds: float, now: float) -> float:
        """Seconds until the next poll for snapshots; the longest pause if ``number`` is None.

        ``number`` is the learner's next round. ``due_seconds`` is the learner's latest estimate of
        the time until that round is due.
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
    """Cap ``average`` at the largest of the ``recent`` values, once there are ``RECENT`` of them.

    Otherwise one slow round, such as the first, would inflate the average for dozens of rounds.
    """
    if average is None or len(recent) < RECENT:
        return average
    return min(average, max(recent))


FIRST_POLLS = 3
"""The grace of a run's first rounds lasts one gap plus this many poll intervals."""


def first_grace_seconds(step: float | None, *, gap: int, poll_interval: float) -> float:
    """How long a run's first rounds wait for live learners after their quorum.

    With this wait, learners that start together miss no round. An idle learner delays a round by at
    most this long.
    """
    return gap * (step or 0.0) + FIRST_POLLS * poll_interval


LEAST_STEPS = 1.5
"""The shortest grace includes the time of this many average steps.

That lets the slower of two learners finish a step, even at half the other's speed.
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

    The grace is half of the slack, and never exceeds one gap. The slack is the time for which
    learners can train on without the commit, minus the time to reach the quorum and commit.
    """
    step, quorum, sync = estimates.step, estimates.quorum, estimates.sync
    if step is None or quorum is None or sync is None:
        return 0.0
    ahead = in_flight * gap if overlap is None else min(in_flight * gap, overlap)
    return min(max(ahead * step - (quorum + sync), 0.0) / 2, gap * step)
