"""Formulas for how often a node polls the mailbox. Times are seconds on that node's clock.

A request takes CPU time from training and costs money. A LIST costs as much as twelve GETs.
"""

import math
from collections import deque
from dataclasses import dataclass, replace

from gradientmail.core.syncer.waits import RECENT, usual

POLLS_A_ROUND = 8
"""The default poll interval grows, so that a round lasts about this many polls at most."""
LONGEST_PAUSE = 30.0
"""Polls are at most this far apart, unless ``poll_interval`` is longer."""
REQUESTS_A_POLL = 2
"""A poll makes about this many sequential requests, so the store's latency limits the poll rate."""
TIMED_REQUESTS = 15
"""A store's latency is the median of this many requests."""
EAGER_SHARE = 1 / 3
"""While an object is expected at any moment, a node polls at this fraction of the poll interval."""
SOONER = 0.75
"""An object found at its expected time is assumed to have taken this fraction of that time."""
LEASE_ROUNDS = 3
"""While the commits are on time, a node lists the leases once in this many rounds."""
LEASE_POLLS = 2
"""However short the rounds are, lease listings are at least this many ``poll_interval`` apart."""


@dataclass(frozen=True, slots=True)
class CommitTimes:
    """When a node has seen the last commits, from which it predicts when the next one is late."""

    poll: float
    """The poll interval."""
    since: float
    """The time of the last commit, or of joining."""
    lengths: tuple[float, ...] | None = None
    """The times from commit to commit; None before the first commit."""

    def after_commit(self, now: float) -> "CommitTimes":
        """Return these times with one more commit. Commits that are read at once count as one."""
        if self.lengths is None:
            return replace(self, since=now, lengths=())
        if now - self.since < self.poll / 16:
            return self
        return replace(self, since=now, lengths=(*self.lengths, now - self.since)[-3 * RECENT :])

    @property
    def length(self) -> float:
        """The longest typical time between commits; one poll interval until two rounds are timed.

        This is the second longest of the recent intervals, so it covers the wait between bursts of
        rounds, but ignores a single pause.
        """
        if self.lengths is None or len(self.lengths) < 2:
            return self.poll
        return sorted(self.lengths)[-2]

    @property
    def late_at(self) -> float:
        """The time after which the next commit is later than usual."""
        return self.since + self.length + 2 * self.poll


class Wait:
    """Schedules the polls for an object that another node creates, based on earlier waits."""

    def __init__(self, began: float, lags: deque[float]) -> None:
        """``lags`` holds the durations of recent waits. This wait appends its own."""
        self._began = began
        self._lags = lags
        self._lag = min(lags, default=0.0)
        self._missed = -math.inf
        """The time of the last request that did not find the object."""

    def next_request(self, poll: float) -> float:
        """Return the time of the next request.

        Requests are rare until the object is expected, frequent around that time, and then slow
        down to the poll interval.
        """
        expected = self._began + self._lag
        overdue = self._missed - expected
        if overdue < -poll / 100:  # poll occasionally, in case the lag has become shorter
            pause = max(2 * poll, min(self._lag / 4, LONGEST_PAUSE))
            return min(expected, max(self._missed, self._began) + pause)
        return self._missed + min(max(overdue / 2, EAGER_SHARE * poll), poll)

    def answered(self, asked: float, *, is_found: bool) -> None:
        """Note the answer to the request that was made at the time ``asked``."""
        if is_found:
            sooner = SOONER * min(asked - self._began, self._lag)
            self._lags.append(max(self._missed - self._began, sooner))
        else:
            self._missed = asked


def poll(commits: CommitTimes, now: float, *, quick: float, slow: float) -> float:
    """Return the poll interval, which grows with round duration from ``quick`` to ``slow``."""
    seconds = max(usual(commits.lengths or ()) or 0.0, now - commits.since)
    return max(quick, min(seconds / POLLS_A_ROUND, slow))


def aggregator_poll_pause(commits: CommitTimes) -> float:
    """Return how often an aggregator checks if another node has committed its overdue round."""
    return max(4 * commits.poll, min(commits.length / 3, LONGEST_PAUSE))


def quiet_pause(commits: CommitTimes, slow_poll: float) -> float:
    """Return how often an aggregator polls for snapshots before it has published its own.

    A node that is leaving may publish early.
    """
    return max(min(commits.length / 4, LONGEST_PAUSE), 5 * slow_poll)


def are_leases_due(
    commits: CommitTimes,
    now: float,
    *,
    listed: float,
    rounds: int,
    slow_poll: float,
    lease_timeout: float,
) -> bool:
    """Whether to list the leases now. A node lists them more often while a commit is late.

    The last listing was at the time ``listed``, and ``rounds`` were committed since.
    """
    if now < commits.late_at:
        return rounds >= LEASE_ROUNDS and now - listed >= LEASE_POLLS * slow_poll
    if listed < commits.late_at:
        return True
    # The lease book would mistake a longer pause for an outage, and extend all leases.
    pause = min(max(commits.length / 2, (now - commits.since) / 16), lease_timeout / 4)
    return now - listed >= max(pause, commits.poll)


def listing_pause(commits: CommitTimes, now: float, *, many_missing: bool) -> float:
    """The time between an aggregator's listings of snapshots, which find those of unknown nodes."""
    if many_missing:  # a listing is then cheaper than requests by key
        return max(commits.poll, commits.length / 8)
    return max(1.5 * commits.length, 4 * commits.poll, min((now - commits.since) / 16, 60.0))


def seeking_pause(poll: float, step: float, *, usual_in: float, due_in: float) -> float:
    """Return the seconds until a node polls for others' snapshots, which make it publish early.

    Its next snapshot is ``usual_in`` seconds away by its recent timing, and ``due_in`` seconds away
    by its schedule. Either is negative once that time has passed. Polling starts one step before
    the usual time. It is skipped if the round will be due by the next step or poll anyway.
    """
    slack = step + poll
    is_about_due = due_in <= max(step, poll)
    pause = max(usual_in - slack, due_in + slack if is_about_due else 0.0)
    return pause if pause > poll / 100 else 0.0
