"""Formulas for how long a node waits: for snapshots, for the aggregator, and when it leaves.

All times are seconds on one node's clock. Measured durations are medians of the last few, so a
single pause, such as an evaluation or an outage, does not affect them.
"""

from collections.abc import Iterable, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, replace
from statistics import fmean, median_low

from gradientmail.core.exchange.records import RoundRecord, SnapshotRecord

RECENT = 3
"""A typical duration is the median of this many recent measurements."""
FIRST_ROUNDS = 4
"""A node's first rounds get the longest grace period, to include all nodes that start with it."""
SLOWEST_UPLOAD = 2**20
"""The upload bandwidth, in bytes per second, that a node assumes until it has measured one."""


def usual(durations: Iterable[float]) -> float | None:
    """The median of the last ``RECENT`` durations; None without any."""
    recent = list(durations)[-RECENT:]
    return median_low(recent) if recent else None


LONGEST_SECONDS = 86_400.0
"""No step or sync interval is believed to take longer than this."""


def mean_step(records: Iterable[SnapshotRecord]) -> float | None:
    """The mean seconds per step of the snapshots that report a plausible time."""
    reported = (record.step_seconds for record in records)
    known = [seconds for seconds in reported if seconds and seconds <= LONGEST_SECONDS]
    return fmean(known) if known else None


@dataclass(frozen=True, slots=True)
class RoundDurations:
    """A node's estimates of how long a round's stages take, from which its timeouts follow.

    An unknown duration is 0.
    """

    poll: float
    """The time between this node's polls now."""
    slow_poll: float
    """The node's ``poll_interval``, which is the unit of its timeouts."""
    gap: int
    """The steps from the round before to this one."""
    ahead: int
    """The steps that a learner can make after its snapshot without the commit."""
    step: float
    """The time of one training step."""
    quorum: float
    """The time from the start of a round until it has its quorum."""
    sync: float
    """The time from closing a round until its commit is stored."""
    transfer: float
    """The time that this node's link needs for the round's deltas and its commit."""
    stretch: float = 0.0
    """How long the round stays open after its quorum for the ``awaited`` learners."""
    awaited: AbstractSet[str] = frozenset()


def transfer(
    upload: float | None,
    *,
    delta_bytes: int,
    commit_bytes: float,
    learners: int,
) -> float:
    """The time for a commit and every learner's delta, on a link where a delta takes ``upload``."""
    per_byte = 1 / SLOWEST_UPLOAD if upload is None else upload / delta_bytes
    return per_byte * (commit_bytes + learners * delta_bytes)


def longest_grace(durations: RoundDurations) -> float:
    """Return the longest grace period: a whole gap, three polls, and the last commit's download."""
    return (
        durations.gap * durations.step
        + 3 * durations.poll
        + min(durations.sync, durations.transfer)
    )


def grace(durations: RoundDurations, *, patient: bool) -> float:
    """Return how long a round waits for stragglers after it has its quorum.

    The slack is the time for which learners can keep training without the commit. The grace period
    also has a minimum: a slower learner needs one poll to see that the round is closing, a step and
    a half, and an upload, and the aggregator needs another poll to find that. With less time, a
    learner that is late once would stay late.
    """
    if patient:
        return longest_grace(durations)
    slack = durations.ahead * durations.step - durations.quorum - durations.sync
    least = 2 * durations.poll + 1.5 * durations.step + durations.sync
    return min(max(slack / 2, least), durations.gap * durations.step)


def stays_open(
    durations: RoundDurations,
    missing: AbstractSet[str],
    last: Sequence[RoundRecord],
    *,
    is_new: bool,
    is_ending: bool,
) -> float:
    """Return how long a round stays open after its quorum, for the ``missing`` learners.

    ``last`` holds up to two records, the newest first. An aggregator that ``is_new`` does not know
    the run's timing yet. With ``is_ending``, some learner cannot train until the commit.
    """
    if not missing:
        return 0.0
    took_part = {participant.learner for record in last for participant in record.participants}
    patient = is_new or (is_ending and not missing.isdisjoint(took_part))
    seconds = grace(replace(durations, ahead=0) if is_ending else durations, patient=patient)
    return seconds if missing.isdisjoint(durations.awaited) else max(seconds, durations.stretch)


def takeover(durations: RoundDurations) -> float:
    """How long a follower waits for a record before it closes the round itself."""
    # One grace period for the round to become due on the slowest node, and one for it to close.
    closing = durations.quorum + max(durations.sync, durations.transfer)
    return max(30 * durations.slow_poll, closing + 2 * longest_grace(durations) + durations.stretch)


def silence(durations: RoundDurations) -> float:
    """How long a node that has nothing to train waits for a commit, before it takes over work."""
    return max(2 * longest_grace(durations) + durations.stretch + durations.sync, 1.0)


def leave(durations: RoundDurations, lease_timeout: float) -> float:
    """How long ``close`` waits for the next commit."""
    return lease_timeout + takeover(durations)
