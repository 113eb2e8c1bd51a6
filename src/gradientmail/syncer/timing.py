"""The timing rules, as formulas: how long a node waits, and how often it asks the mailbox.

All times are seconds on one node's clock. Measured durations are medians of the last few, so a
single pause, such as an evaluation or an outage, changes no rule.
"""

import math
from collections.abc import Iterable, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, replace
from statistics import median_low

from gradientmail.exchange.records import RoundRecord, SnapshotRecord

RECENT = 3
"""A usual duration is the median of this many."""
FIRST_ROUNDS = 4
"""A node closes its first rounds patiently, so that they include all nodes that start with it."""
SLOWEST_UPLOAD = 2**20
"""The bytes per second that a node expects of a link before it has timed an upload."""
STRETCH = 4
"""A round stays open for at most this many gaps for a learner with a slow link."""
POLLS_A_ROUND = 8
"""A store's own quick poll interval grows, so that a round has about this many polls at most. Each
takes the interpreter's lock from the training."""
LONGEST_PAUSE = 30.0
"""Polls are at most this far apart, unless ``poll_interval`` is longer."""


def usual(durations: Iterable[float]) -> float | None:
    """The median of the last ``RECENT`` durations; None without any."""
    recent = list(durations)[-RECENT:]
    return median_low(recent) if recent else None


# How long to wait


@dataclass(frozen=True, slots=True)
class Pace:
    """What a node knows of a round's durations. One that is unknown is 0."""

    poll: float
    slow_poll: float
    gap: int
    """The steps from the round before to this one."""
    ahead: int
    """The steps that a learner can make after its snapshot without the commit."""
    step: float
    quorum: float
    """From the start of a round until it has its quorum."""
    sync: float
    """From closing a round until its commit is stored."""
    transfer: float
    """What this node's link needs for the round's deltas and its commit."""
    stretch: float = 0.0
    """How long the round stays open after its quorum for the learners that are awaited."""


def transfer(
    upload: float | None, *, delta_bytes: int, commit_bytes: float, learners: int
) -> float:
    """The time for a commit and every learner's delta, on a link where a delta takes ``upload``."""
    per_byte = 1 / SLOWEST_UPLOAD if upload is None else upload / delta_bytes
    return per_byte * (commit_bytes + learners * delta_bytes)


def longest_grace(pace: Pace) -> float:
    """A whole gap, three polls, and the download of the commit before."""
    return pace.gap * pace.step + 3 * pace.poll + min(pace.sync, pace.transfer)


def grace(pace: Pace, *, patient: bool) -> float:
    """How long a round stays open after its quorum, unless every live learner has published.

    The slack is the time for which learners can train on without the commit. But a slower learner
    needs a poll to see the round close, a step and a half, and an upload; the closer needs another
    poll to find it. With less, a learner that is late once would stay late.
    """
    if patient:
        return longest_grace(pace)
    slack = pace.ahead * pace.step - pace.quorum - pace.sync
    least = 2 * pace.poll + 1.5 * pace.step + pace.sync
    return min(max(slack / 2, least), pace.gap * pace.step)


def is_link_slow(pace: Pace, report: SnapshotRecord, delta_bytes: float) -> bool:
    """Whether the usual grace may be too short for a learner, because of its transfers."""
    upload = report.upload_seconds or delta_bytes / (report.uplink or math.inf)
    seconds = max(upload, delta_bytes / (report.downlink or math.inf))
    return seconds > max(report.step_seconds or 0.0, grace(pace, patient=False) / 2)


def stays_open(
    pace: Pace,
    missing: AbstractSet[str],
    last: Sequence[RoundRecord],
    *,
    is_new: bool,
    is_ending: bool,
) -> float:
    """How long a round stays open after its quorum, while learners that count are ``missing``.

    ``last`` holds up to two records, the newest first. A closer that ``is_new`` does not know the
    run's timing yet. If a learner ``is_ending``, it trains no further, and so has no slack.
    """
    if not missing:
        return 0.0
    took_part = [{one.learner for one in record.participants} for record in last]
    awaited = {*last[0].awaited, *(took_part[0] if last[0].period else ())} if last else ()
    patient = is_new or (is_ending and not all(map(missing.isdisjoint, took_part)))
    seconds = grace(replace(pace, ahead=0) if is_ending else pace, patient=patient)
    return seconds if missing.isdisjoint(awaited) else max(seconds, pace.stretch)


def takeover(pace: Pace) -> float:
    """How long a follower waits for a record before it closes the round itself."""
    closing = pace.quorum + max(pace.sync, pace.transfer)
    return max(30 * pace.slow_poll, closing + 2 * longest_grace(pace) + pace.stretch)


def leave(pace: Pace, lease_timeout: float) -> float:
    """How long ``close`` waits for the next commit."""
    return lease_timeout + takeover(pace)


# How often to ask. Requests cost money, and a LIST costs as much as twelve GETs.


@dataclass(frozen=True, slots=True)
class Rhythm:
    """The times of the last commits, as one node has seen them."""

    poll: float
    since: float
    """The time of the last commit, or of joining."""
    lengths: tuple[float, ...] | None = None
    """The times from commit to commit; None before the first commit."""

    def after_commit(self, now: float) -> "Rhythm":
        """The rhythm with one more commit. Those that are read at once count as one."""
        if self.lengths is None:
            return replace(self, since=now, lengths=())
        if now - self.since < self.poll / 16:
            return self
        return replace(self, since=now, lengths=(*self.lengths, now - self.since)[-3 * RECENT :])

    @property
    def length(self) -> float:
        """The usual time from commit to commit; one poll until two rounds have been timed."""
        lengths = self.lengths or ()
        return (len(lengths) > 1 and usual(lengths)) or self.poll

    @property
    def margin(self) -> float:
        """A commit that is this much early or late is on time."""
        return max(2 * self.poll, 2 * (self.length - min(self.lengths or (0.0,))))

    def quiet(self, now: float) -> float:
        """The time for which no commit is expected yet."""
        return max(self.since + self.length - self.margin - now, 0.0)


def poll(rhythm: Rhythm, now: float, *, quick: float, slow: float) -> float:
    """The poll interval: ``quick`` while the rounds are, and up to ``slow`` when they are not."""
    seconds = max(usual(rhythm.lengths or ()) or 0.0, now - rhythm.since)
    return min(max(quick, seconds / POLLS_A_ROUND), slow)


def poll_pause(rhythm: Rhythm, now: float) -> float:
    """The time until the next poll: up to an eighth of a round while no commit is expected."""
    return max(min(rhythm.quiet(now), rhythm.length / 8, LONGEST_PAUSE), rhythm.poll)


def closer_poll_pause(rhythm: Rhythm) -> float:
    """The time between an undisputed closer's requests for the record that it is making itself."""
    return max(4 * rhythm.poll, min(rhythm.length / 3, LONGEST_PAUSE))


def are_leases_due(rhythm: Rhythm, now: float, *, listed: float, lease_timeout: float) -> bool:
    """Whether to list the leases: every other round, and more often once a round is late."""
    late_at = rhythm.since + rhythm.length + min(rhythm.margin, rhythm.length / 2)
    if now < late_at:
        pause = 2 * rhythm.length
    elif listed < late_at:
        return True
    else:  # the lease book would take a longer pause for an outage, and extend all leases
        pause = min(max(rhythm.length / 2, (now - rhythm.since) / 16), lease_timeout / 4)
    return now - listed >= max(pause, rhythm.poll)


def listing_pause(rhythm: Rhythm, now: float, *, many_missing: bool) -> float:
    """The time between a closer's listings of snapshots, which find those of unknown learners."""
    if many_missing:  # a listing is then cheaper than requests by key
        return max(rhythm.poll, rhythm.length / 8)
    return max(1.5 * rhythm.length, 4 * rhythm.poll, min((now - rhythm.since) / 16, 60.0))


def seeking_pause(poll: float, *, due_in: float, waited: float) -> float:
    """The time until a learner looks for others' snapshots, which can make its round due sooner.

    If the round is due within a poll anyway, the learner looks only once that poll has passed.
    """
    left = poll - waited
    return left if due_in <= poll and left > poll / 100 else 0.0
