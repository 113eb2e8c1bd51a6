"""How often a node asks the mailbox, as formulas. All times are seconds on that node's clock.

Requests cost money, and a LIST costs as much as twelve GETs.
"""

from dataclasses import dataclass, replace

from gradientmail.timing.waits import RECENT, usual

POLLS_A_ROUND = 8
"""The default poll interval grows, so that a round has about this many polls at most. Each
costs a request, and takes the interpreter's lock from the training."""
LONGEST_PAUSE = 30.0
"""Polls are at most this far apart, unless ``poll_interval`` is longer."""
REQUESTS_A_POLL = 2
"""A poll makes about this many requests in turn, so a distant store allows no quicker polls."""
TIMED_REQUESTS = 15
"""A store's latency is the median of this many requests."""


@dataclass(frozen=True, slots=True)
class CommitTimes:
    """The times of the last commits, as one node has seen them."""

    poll: float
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
        """The usual time from commit to commit; one poll until two rounds have been timed."""
        if self.lengths is None or len(self.lengths) < 2:
            return self.poll
        return usual(self.lengths) or self.poll

    @property
    def margin(self) -> float:
        """A commit that is this much early or late is on time."""
        return max(2 * self.poll, 2 * (self.length - min(self.lengths or (0.0,))))

    def quiet(self, now: float) -> float:
        """The time for which no commit is expected yet."""
        return max(self.since + self.length - self.margin - now, 0.0)


def poll(commits: CommitTimes, now: float, *, quick: float, slow: float) -> float:
    """The poll interval: ``quick`` while the rounds are, and up to ``slow`` when they are not."""
    seconds = max(usual(commits.lengths or ()) or 0.0, now - commits.since)
    return min(max(quick, seconds / POLLS_A_ROUND), slow)


def poll_pause(commits: CommitTimes, now: float) -> float:
    """The time until the next poll: up to an eighth of a round while no commit is expected."""
    return max(min(commits.quiet(now), commits.length / 8, LONGEST_PAUSE), commits.poll)


def closer_poll_pause(commits: CommitTimes) -> float:
    """The time between an undisputed closer's requests for the record that it is making itself."""
    return max(4 * commits.poll, min(commits.length / 3, LONGEST_PAUSE))


def are_leases_due(
    commits: CommitTimes, now: float, *, listed: float, lease_timeout: float
) -> bool:
    """Whether to list the leases: every other round, and more often once a round is late."""
    late_at = commits.since + commits.length + min(commits.margin, commits.length / 2)
    if now < late_at:
        pause = 2 * commits.length
    elif listed < late_at:
        return True
    else:  # the lease book would take a longer pause for an outage, and extend all leases
        pause = min(max(commits.length / 2, (now - commits.since) / 16), lease_timeout / 4)
    return now - listed >= max(pause, commits.poll)


def listing_pause(commits: CommitTimes, now: float, *, many_missing: bool) -> float:
    """The time between a closer's listings of snapshots, which find those of unknown learners."""
    if many_missing:  # a listing is then cheaper than requests by key
        return max(commits.poll, commits.length / 8)
    return max(1.5 * commits.length, 4 * commits.poll, min((now - commits.since) / 16, 60.0))


def seeking_pause(poll: float, *, due_in: float, waited: float) -> float:
    """The time until a learner looks for others' snapshots, which can make its round due sooner.

    If the round is due within a poll anyway, the learner looks only once that poll has passed.
    """
    left = poll - waited
    return left if due_in <= poll and left > poll / 100 else 0.0
