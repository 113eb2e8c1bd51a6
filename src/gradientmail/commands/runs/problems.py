"""What in a run's state needs an operator's attention."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from gradientmail.commands.runs.conditions import conditions_of
from gradientmail.commands.runs.learners import LearnerStatus
from gradientmail.commands.runs.overview import stall_seconds
from gradientmail.commands.runs.state import Status
from gradientmail.events.advice import advised
from gradientmail.events.base import counted, shown_names, shown_seconds
from gradientmail.features.departures.node_states import PAUSE_SECONDS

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
STUCK = (
    f"No round has included {{}} for over {shown_seconds(PAUSE_SECONDS)}. Check its log: it may "
    "hang, or be too slow to reach a round"
)
PAUSING = (
    "The last rounds were merged without {}. That is normal during an evaluation or a checkpoint, "
    "and becomes a problem if its heartbeats have stopped too"
)
SLOW = (
    "Most recent rounds were merged without {}. If that was not just a pause, raise quorum_size or "
    "sync_every in the next run"
)


@dataclass(frozen=True, slots=True)
class Problem:
    """A problem of a run that ``status`` reports: what was seen, and what to do about it."""

    text: str
    is_notice: bool = False
    """Whether a healthy run may show this too. A notice does not make ``status`` fail."""
    command: str = ""
    """The subcommand that ``text`` recommends."""
    node: str = ""
    """The node that the command is about."""

    def command_line(self, url: str) -> str:
        """The recommended command for the run at ``url``, quoted for a shell; empty if none."""
        if not self.command:
            return ""
        return advised(self.command, url, **({"node": self.node} if self.node else {}))


def problems_of(status: Status, now: float) -> list[Problem]:
    """The problems of a run at the time ``now``; none for a healthy run."""
    of_any_run = [
        *_damage(status),
        *_old_buffers(status),
        *_failures(status),
        *_several_versions(status),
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


def _several_versions(status: Status) -> Iterator[Problem]:
    if status.job is not None and (edited := status.job.edited):
        names = ["the script" if module == "__main__" else module for module in edited]
        text = f"The run has accepted code with several versions of {shown_names(names)}"
        yield Problem(text, is_notice=True)


def _failures(status: Status) -> Iterator[Problem]:
    """The failures of nodes that are not back, replaced or removed, the newest first."""
    failed = [(node, node.departure) for node in status.learners if node.departure]
    failed = [(node, failure) for node, failure in failed if node.case == "failed"]
    failed.sort(key=lambda pair: -pair[1].round)
    for node, failure in failed[:MOST_FAILURES]:
        when = "" if failure.at is None else f" {shown_seconds(node.seen_seconds or 0.0)} ago"
        error = f": {failure.detail.removesuffix('.')}" if failure.detail else ""
        text = f"Node {node.learner} failed{when}{error}"
        if status.is_finished:
            yield Problem(text, is_notice=True)
        else:
            yield _missed(text, node, status)
    if rest := [node for node, _ in failed[MOST_FAILURES:]]:
        text = f"{counted(len(rest), 'more node')} failed: {_named(rest)}"
        yield Problem(text, is_notice=status.is_finished)


def _missed(text: str, node: LearnerStatus, status: Status) -> Problem:
    """Add what to do about a node that is gone. Only a run that still trains can do without it."""
    advice = f"{text}. Start it again, or another node in its place"
    if not any(other.is_alive for other in status.learners):
        return Problem(advice)
    return Problem(f"{advice}. To go on without it", command="stop", node=node.learner)


def _old_buffers(status: Status) -> Iterator[Problem]:
    if status.lacks_state:
        text = "The mailbox has refused the model's changed buffers, so the run has older ones. "
        if status.is_finished:
            yield Problem(text + "Take the model from the file that a node has saved")
        else:
            yield Problem(text + "Check that it has free space")


def _damage(status: Status) -> Iterator[Problem]:
    if status.damaged:
        rounds = shown_names([str(number) for number in status.damaged])
        text = f"Records are missing or damaged (round {rounds}). To check the whole run"
        yield Problem(text, command="verify")


def _attendance(status: Status) -> Iterator[Problem]:
    expected = [node for node in status.learners if node.is_expected]
    if status.phase == "left":
        yield Problem("The run is finished: all nodes have left", is_notice=True)
    elif status.phase == "paused" and not expected:
        yield Problem(
            "The run is paused: all nodes have left. To continue training, start its script again "
            "with the same address"
        )
    if doubtful := [node for node in status.learners if node.may_have_crashed]:
        yield Problem(
            "It is not known whether a break or a caught error has ended the loop of "
            f"{_named(doubtful)}: check its log",
            is_notice=True,
        )
    lost = [node for node in expected if node.case == "lost"]
    for node in lost[:MOST_FAILURES]:
        since = f" for {shown_seconds(node.seen_seconds)}" if node.seen_seconds else ""
        text = f"No heartbeat from {node.learner}{since}: it has died, or cannot reach the mailbox"
        yield _missed(text, node, status)
    if rest := lost[MOST_FAILURES:]:
        yield Problem(f"No heartbeat from {counted(len(rest), 'more node')}: {_named(rest)}")
    for node in expected:
        if node.rejected:
            reasons = ", ".join(node.rejected)
            yield Problem(f"Snapshots of {node.learner} are rejected ({reasons}): check its log")
    for case, text in (("stuck", STUCK), ("pausing", PAUSING), ("slow", SLOW)):
        if nodes := [node for node in expected if node.case == case and not node.rejected]:
            yield Problem(text.format(_named(nodes)), is_notice=case != "stuck")


def _guarded(status: Status) -> Iterator[Problem]:
    """Pseudo-gradients that were clipped. After a node's end, only those that were dropped."""
    for node in status.learners:
        is_over = node.state == "left" or status.is_finished
        rounds = node.left_out if is_over else node.scaled
        if rounds and node.state != "out":
            yield Problem(
                f"Deltas of {node.learner} have a much larger norm than the others, and were "
                f"scaled down or left out in {counted(rounds, 'recent round')}: check its "
                f"learning rate{'' if is_over else '. To remove it'}",
                command="" if is_over else "stop",
                node=node.learner,
            )


def _stragglers(status: Status) -> Iterator[Problem]:
    timed = [node for node in status.learners if node.state == "live" and node.steps_per_second]
    fastest = max((node.steps_per_second or 0.0 for node in timed), default=0.0)
    slow = [node for node in timed if SLOWER * (node.steps_per_second or 0.0) < fastest]
    if slow and status.grace_share > 0.5:
        yield Problem(
            f"Rounds spend {min(status.grace_share, 1):.0%} of their time waiting for "
            f"{_named(slow)}. If that was not just a pause, give the straggler smaller batches, "
            "or remove it",
            is_notice=True,
            command="stop",
            node=slow[0].learner,
        )


def _stall(status: Status, now: float) -> Iterator[Problem]:
    waited = status.commit_seconds
    if waited is None or not status.rounds_per_hour or status.phase != "training":
        return
    usual = 3600 / status.rounds_per_hour
    longest = stall_seconds(usual)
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
