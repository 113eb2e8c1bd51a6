"""What in a run's state needs an operator's attention."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from gradientmail.commands.runs.absences import failure_in_words
from gradientmail.commands.runs.conditions import conditions_of
from gradientmail.commands.runs.learners import LearnerStatus
from gradientmail.commands.runs.state import Status
from gradientmail.events.base import counted, shown_names, shown_seconds
from gradientmail.exchange.departures import Departure
from gradientmail.exchange.node_ids import is_merger

STALL_ROUNDS = 5
"""A run has stalled if no commit has come in the usual time of this many rounds."""
STALL_SECONDS = 60.0
"""A shorter wait than this is never a stall."""
SLOWER = 4
"""A node is a straggler if the fastest node steps more than this many times as fast."""
PARALLEL = 0.99
"""Nodes that read the same batches have a cosine above this."""
NEARLY_PARALLEL = 0.92
"""Nodes reach this cosine if they read the same batches a few steps apart, but also on their own
data early in training."""
MOST_FAILURES = 5
"""At most this many failed nodes get a line of their own."""
FIRST_JUDGED = 8
"""The mean cosine of the newest rounds counts from this round on."""


@dataclass(frozen=True, slots=True)
class Problem:
    """A problem of a run that ``status`` reports: what was seen, and what to do about it."""

    text: str
    is_notice: bool = False
    """Whether a healthy run may show this too. A notice does not make ``status`` fail."""


def problems_of(status: Status, now: float) -> list[Problem]:
    """The problems of a run at the time ``now``; none for a healthy run."""
    of_any_run = [
        *_damage(status),
        *_failures(status, now),
        *_settings(status),
        *_data(status),
        *(Problem(text, is_notice=True) for text in conditions_of(status.speedup)),
    ]
    if status.is_finished:
        return [*of_any_run, *_guarded(status)]
    return [
        *of_any_run,
        *_attendance(status),
        *_guarded(status),
        *_stragglers(status),
        *_stall(status, now),
        *_divergence(status),
        *_same_direction(status),
    ]


def _failed(status: Status) -> list[Departure]:
    """The failures of nodes that are neither back nor removed, the newest first."""
    departures = (node.departure for node in status.learners if node.state != "out")
    failures = (each for each in departures if each is not None and each.is_failure)
    return sorted(failures, key=lambda failure: -failure.round)


def _failures(status: Status, now: float) -> Iterator[Problem]:
    failures = _failed(status)
    for failure in failures[:MOST_FAILURES]:
        text = failure_in_words(failure, now)
        if not status.is_finished:
            text += (
                ". Start it again, or go on without it: gradientmail stop URL --node "
                f"{failure.learner}"
            )
        yield Problem(text, is_notice=status.is_finished)
    if rest := [failure.learner for failure in failures[MOST_FAILURES:]]:
        text = f"{counted(len(rest), 'more node')} failed: {shown_names(rest)}"
        yield Problem(text, is_notice=status.is_finished)


def _settings(status: Status) -> Iterator[Problem]:
    """Once no node trains, the differences are only history."""
    is_over = status.is_finished or not expected(status)
    for difference in status.setting_differences:
        text = f"The nodes' settings differed: {difference.named}" if is_over else str(difference)
        yield Problem(text[0].upper() + text[1:], is_notice=is_over)


def _data(status: Status) -> Iterator[Problem]:
    """The newest difference of each kind. It is a notice, since shards differ on purpose."""
    newest = {difference.kind: str(difference) for difference in status.data_differences}
    for text in newest.values():
        yield Problem(text[0].upper() + text[1:], is_notice=True)


def _damage(status: Status) -> Iterator[Problem]:
    if status.damaged:
        rounds = shown_names([str(number) for number in status.damaged])
        yield Problem(f"Records are missing or damaged (round {rounds}): run gradientmail verify")


def expected(status: Status) -> list[LearnerStatus]:
    """The nodes that should be training. The run needs no ``gradientmail merge``."""
    present = (node for node in status.learners if node.state not in ("left", "out"))
    return [node for node in present if not is_merger(node.learner)]


def _attendance(status: Status) -> Iterator[Problem]:
    present = expected(status)
    if not present and not (status.stop_reached or status.stopped_early):
        is_paused = status.progress is not None or bool(_failed(status))
        yield Problem(
            f"The run is {'paused' if is_paused else 'finished'}: all nodes have left. "
            "gradientmail export writes its model. To continue training, start its script again "
            "with the same address",
            is_notice=not is_paused,
        )
    if silent := [node for node in present if node.state == "silent"]:
        least = shown_seconds(min(node.seen_seconds or 0.0 for node in silent))
        yield Problem(
            f"No heartbeat from {_named(silent)} for {least}. The other nodes continue without "
            "it. Check its log; if the process has died, restart it with the same learner_id"
        )
    for node in present:
        if node.rejected:
            reasons = ", ".join(node.rejected)
            yield Problem(f"Snapshots of {node.learner} are rejected ({reasons}): check its log")
    if late := [node for node in present if node.state == "late" and not node.rejected]:
        yield Problem(
            f"Most recent rounds were merged without {_named(late)}. If that was not just a "
            "pause, such as an evaluation, use a faster network or machine, or raise quorum_size "
            "or sync_every in the next run"
        )


def _guarded(status: Status) -> Iterator[Problem]:
    """Pseudo-gradients that were clipped. After a node's end, only those that were dropped.

    If the nodes' settings differ, the node with the long pseudo-gradients may be the right one.
    """
    if status.setting_differences:
        return
    for node in status.learners:
        is_over = node.state == "left" or status.is_finished
        rounds = node.left_out if is_over else node.scaled
        if rounds and node.state != "out":
            advice = f". To remove it, use gradientmail stop URL --node {node.learner}"
            ending = "" if is_over else advice
            yield Problem(
                f"Deltas of {node.learner} have a much larger norm than the others, and were "
                f"scaled down or left out in {counted(rounds, 'recent round')}: check its "
                f"learning rate{ending}"
            )


def _stragglers(status: Status) -> Iterator[Problem]:
    timed = [node for node in status.learners if node.state == "live" and node.steps_per_second]
    fastest = max((node.steps_per_second or 0.0 for node in timed), default=0.0)
    slow = [node for node in timed if SLOWER * (node.steps_per_second or 0.0) < fastest]
    if slow and status.grace_share > 0.5:
        yield Problem(
            f"Rounds spend {min(status.grace_share, 1):.0%} of their time waiting for "
            f"{_named(slow)}. If that was not just a pause, give the straggler smaller batches, "
            "or remove it with gradientmail stop URL --node NAME"
        )


def _stall(status: Status, now: float) -> Iterator[Problem]:
    if status.committed_at is None or not status.rounds_per_hour or not expected(status):
        return
    usual = 3600 / status.rounds_per_hour
    waited = now - status.committed_at
    longest = max(STALL_ROUNDS * usual, STALL_SECONDS)
    if waited > longest:
        age = max(now - status.joined_at, 0.0)
        restarted = f"The nodes started only {shown_seconds(age)} ago"
        yield Problem(
            f"No round was committed for {shown_seconds(waited)}, although the usual interval is "
            f"{shown_seconds(usual)}. {restarted if age < longest else 'Check the logs'}",
            is_notice=age < longest,
        )


def _divergence(status: Status) -> Iterator[Problem]:
    training = [node for node in status.learners if node.is_training]
    if diverged := [node for node in training if node.metrics.get("loss", 0.0) is None]:
        yield Problem(
            f"The loss of {_named(diverged)} is not a finite number: lower the learning rate, and "
            "reset the optimizer"
        )


def _same_direction(status: Status) -> Iterator[Problem]:
    """A sign that the nodes read the same examples. They cannot if the data is sharded."""
    if status.deals_data:
        return
    recent = (status.cosine or 0.0) if status.round >= FIRST_JUDGED else 0.0
    first = status.first_cosine or 0.0
    if recent > NEARLY_PARALLEL or first > PARALLEL:
        yield Problem(
            f"All nodes move in the same direction (cosine {max(recent, first):.3f} in the "
            f"{'first' if first > recent else 'newest'} rounds). This is only a problem if they "
            "read the same examples. To shard the data, use session.batches(loader), or pass "
            "total_samples to the transformers or Lightning callback",
            is_notice=max(recent, first) <= PARALLEL,
        )


def _named(learners: Sequence[LearnerStatus]) -> str:
    return shown_names([node.learner for node in learners])
