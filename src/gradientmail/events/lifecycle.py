"""Events of a run's ordinary course: joining, uploading snapshots, committing rounds, leaving."""

from dataclasses import dataclass
from logging import DEBUG, ERROR, INFO, WARNING

from gradientmail.events.advice import advised
from gradientmail.events.base import (
    Event,
    OfLearner,
    counted,
    event_class,
    shown_bytes,
    shown_learners,
    shown_names,
    shown_seconds,
)
from gradientmail.events.speedup import Speedup
from gradientmail.events.spelling import as_user_writes
from gradientmail.events.units import SAMPLES, shown_speed, speed_unit


@event_class(INFO)
class WaitingForCreator(Event):
    """This node is waiting to join, because another node is creating the run."""

    learner: str
    uploads: int
    """How many fragments of the initial parameters are in the mailbox."""

    def __str__(self) -> str:
        return (
            f"waiting for {self.learner} to create the run; it has uploaded "
            f"{counted(self.uploads, 'fragment')}. If it has died, this node will take over"
        )


@event_class(INFO)
class RunCreated(Event):
    """This node created the run from its model's parameters."""

    fragments: int
    parameters: int
    """The number of scalar values that the run exchanges, over all fragments."""
    asked: int = 0
    """How many fragments were requested, if the model has too few tensors for them; else 0."""
    mailbox: str = ""
    """The mailbox's address; empty if the store has none."""

    def __str__(self) -> str:
        asked = (
            f" ({self.asked} were requested, but the model has too few tensors)"
            if self.asked
            else ""
        )
        return (
            f"created the run{_where(self.mailbox)}: {self.parameters:,} parameters in "
            f"{counted(self.fragments, 'fragment')}{asked}"
        )


def _where(mailbox: str) -> str:
    return f" in {mailbox}" if mailbox else ""


@event_class(INFO)
class JobClassified(Event):
    """This node chose the options of its new run for fine-tuning, or for a new model."""

    fine_tuning: bool
    merge: str
    """The name of the run's merge rule."""

    def __str__(self) -> str:
        job = "fine-tunes a pretrained model" if self.fine_tuning else "trains a new model"
        return as_user_writes(
            f"the run {job}, and merges with {self.merge}. If that is the wrong kind of job, "
            f"start a new run with DiLoCo.auto(fine_tuning={not self.fine_tuning})"
        )


@event_class(INFO)
class RateScaled(Event):
    """This node has started to multiply its learning rate by ``Session.rate_factor``."""

    factor: float | None
    """The run's fixed factor; None if the factor follows the number of nodes."""

    def __str__(self) -> str:
        if self.factor is not None:
            return (
                f"this node multiplies its learning rate by {self.factor:g}, the run's rate_factor"
            )
        return as_user_writes(
            "the nodes split this job's training steps. To make up for that, this node multiplies "
            "its learning rate by up to the square root of the number of nodes, at most 3. In "
            "PyTorch it also shortens its momentum. If you already raised the learning rate, undo "
            "that, or start a new run with DiLoCo.auto(rate_factor=1)"
        )


@event_class(INFO)
class MomentumShortened(Event):
    """This node has started to apply ``Session.momentum_power``, in a run with a measured gain."""

    def __str__(self) -> str:
        return as_user_writes(
            "the nodes split this job's training steps. To make up for that, this node shortens "
            "its optimizer's momentum, and while the steps fall short, the run raises the learning "
            "rate or the outer step. To turn both off, start a new run with "
            "DiLoCo.auto(rate_factor=1)"
        )


@event_class(INFO)
class BestMetricChosen(Event):
    """Several losses were reported, and this one selects the run's best state."""

    metric: str

    def __str__(self) -> str:
        return as_user_writes(
            f"{self.metric} selects the run's best state. To use another metric, start a new run "
            "with DiLoCo.auto(best_metric=NAME)"
        )


@event_class(INFO)
class Joined(Event):
    """This node has joined the run, and its model holds the latest committed parameters."""

    learner: str
    rounds_seen: int
    """Newest committed round in the model, −1 in a fresh run."""
    mailbox: str = ""
    """The mailbox's address; empty if the store has none."""

    def __str__(self) -> str:
        when = f"at round {self.rounds_seen}" if self.rounds_seen >= 0 else "before the first round"
        run = f" the run{_where(self.mailbox)}" if self.mailbox else ""
        return f"{self.learner} joined{run} {when}"


@event_class(DEBUG)
class SnapshotPublished(Event):
    """This node has uploaded its delta (pseudo-gradient) for one round."""

    round: int
    fragment: int
    steps: int
    tokens: int
    nbytes: int
    """Bytes uploaded."""
    seconds: float
    """Seconds from copying the parameters until the record was in the mailbox."""
    final: bool

    def __str__(self) -> str:
        final = "final " if self.final else ""
        what = f"published {final}delta of {counted(self.steps, 'step')}"
        if not self.steps:
            what = "published an empty snapshot"
        size = shown_bytes(self.nbytes)
        return f"round {self.round}: {what} ({size} in {self.seconds:.2f} s)"


@event_class(DEBUG)
class RoundClaimed(Event):
    """This node will be the round's aggregator."""

    round: int
    claim: int
    """1 for the first claim on the round, higher after a takeover."""

    def __str__(self) -> str:
        return f"round {self.round}: this node is the aggregator (claim {self.claim})"


@event_class(INFO)
class TookOver(Event):
    """This node takes over as aggregator from a node that left, died or stopped responding."""

    round: int
    previous: str | None
    """The last claimant's id, when there was a claim."""
    reason: str
    """``lease`` (gone or stale) or ``silence`` (no record within the takeover timeout)."""
    after_seconds: float

    def __str__(self) -> str:
        who = f" instead of {self.previous}" if self.previous else ""
        why = "its lease was released or has expired"
        if self.reason != "lease":
            why = f"nothing was committed for {self.after_seconds:.0f} s"
        return f"round {self.round}: this node becomes the aggregator{who}: {why}"


@event_class(INFO)
class HandedOver(Event):
    """The aggregator role has passed to ``gradientmail merge`` or to a node with more bandwidth."""

    round: int
    successor: str

    def __str__(self) -> str:
        return f"{self.successor} is the aggregator from round {self.round} on"


@event_class(INFO)
class MomentumReset(Event):
    """The outer momentum was reset, because the aggregator changed in a run with ``full_every``."""

    round: int

    def __str__(self) -> str:
        return (
            f"round {self.round}: the outer momentum was lost with the previous aggregator and is "
            "reset to zero. The parameters are not affected"
        )


@event_class(WARNING)
class SnapshotRejected(Event):
    """A node's snapshot will not be merged into the round."""

    round: int
    learner: str
    reason: str
    """``zero_steps``, ``schema``, ``stale``, ``missing`` or ``corrupt``."""
    detail: str

    def __str__(self) -> str:
        whose = f"round {self.round}: {self.learner}'s snapshot"
        return f"{whose} is rejected ({self.reason}): {self.detail}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Contribution:
    """One node's contribution to a round."""

    learner: str
    steps: int
    tokens: int
    weight: float
    """The delta's weight, by the run's option ``weights``; only ratios within the round matter."""
    scale: float = 1.0
    """The outlier clipping factor: below 1 if the delta's norm was much larger than the others'."""


@event_class(DEBUG)
class RoundCommitted(Event):
    """This node merged a round and wrote its record to the mailbox."""

    round: int
    fragment: int
    version: int
    contributions: tuple[Contribution, ...]
    rejected: tuple[tuple[str, str], ...]
    """The node and the reason for each rejected snapshot."""
    cosine: float | None
    """Mean cosine between pairs of deltas; None with fewer than two."""
    quorum_seconds: float
    grace_seconds: float
    sync_seconds: float
    """Seconds from closing the round until its record was durable."""

    def __str__(self) -> str:
        total = sum(part.weight for part in self.contributions) or 1.0
        parts = ", ".join(
            f"{part.learner} {part.weight / total:.0%}" for part in self.contributions
        )
        cosine = "" if self.cosine is None else f", cosine {self.cosine:.3f}"
        return (
            f"round {self.round}: committed version {self.version} of fragment {self.fragment} "
            f"from {parts}{cosine} (quorum {self.quorum_seconds:.2f} s, grace "
            f"{self.grace_seconds:.2f} s, merge and commit {self.sync_seconds:.2f} s)"
        )


@event_class(DEBUG)
class RoundSuperseded(Event):
    """Another node committed the round that this node was merging; this node uses that commit."""

    round: int

    def __str__(self) -> str:
        return f"round {self.round}: another node committed it first; using that commit"


@event_class(DEBUG)
class RoundSeen(Event):
    """This node has seen a new commit, its own or another node's."""

    round: int
    fragment: int
    version: int
    learners: tuple[str, ...]
    """The nodes whose deltas are in the commit."""
    rejected: tuple[tuple[str, str], ...]
    cosine: float | None
    loss: float | None = None
    """The mean loss of the first 32 ``learners``; None unless they pass a loss to ``step``."""

    def __str__(self) -> str:
        return f"round {self.round}: committed with {', '.join(self.learners)}"


@event_class(INFO)
class TrainingProgress(Event):
    """A periodic summary of the run. The interval grows to one minute, and needs a new round."""

    round: int
    """The newest committed round."""
    learners: int
    """The number of live nodes that have trained together in the newest rounds."""
    loss: float | None
    """The mean loss over the newest rounds; None unless nodes pass a loss to ``step``."""
    samples_per_second: float | None
    """The throughput of all nodes together; None while it is unknown."""
    exchange_share: float
    """The share of this node's time spent in ``session.step``."""
    period: int | None = None
    """The recent sync interval: the number of steps in which the whole model is exchanged once."""
    limit: str = ""
    """What keeps an adaptive run's sync interval from being shorter."""
    progress: float | None = None
    """The share of ``total_samples`` that is committed; None without that option."""
    seconds_left: float | None = None
    own_samples_per_second: float | None = None
    """This node's part of ``samples_per_second``; None if it is in none of the newest rounds."""
    unit: str = SAMPLES
    """``steps`` or ``epochs`` (of 10⁹ samples), if the run counts those in place of samples."""

    @property
    def done(self) -> str:
        """The run's progress and time left, in words; empty if the run has no length."""
        if self.progress is None:
            return ""
        left = f", {shown_seconds(self.seconds_left)} left" if self.seconds_left else ""
        return f"{_done(self.progress)}{left}"

    @property
    def summary(self) -> str:
        """The progress line that is printed by default. ``str(event)`` adds details to it."""
        text = f"{self.done or f'round {self.round}'}; {counted(self.learners, 'node')}"
        if self.samples_per_second is not None:
            text += f", {_speeds(self.samples_per_second, self.own_samples_per_second, self.unit)}"
        if self.loss is not None:
            text += f", loss {self.loss:.4g}"
        return text

    def __str__(self) -> str:
        details = [f"round {self.round}"] if self.done else []
        details.append(f"{self.exchange_share:.1%} of the time in session.step")
        if self.period:
            details.append(f"sync interval {self.period:,} steps")
        if self.period and self.limit:
            details.append(f"limited by {self.limit}")
        return f"{self.summary}; {', '.join(details)}"


def _done(progress: float) -> str:
    return f"{int(100 * progress + 1e-9)}% done"


def _speeds(of_run: float, own: float | None, unit: str) -> str:
    here = "" if own is None else f" ({shown_speed(own, unit)} here)"
    return f"{shown_speed(of_run, unit)} {speed_unit(unit)}{here}"


@event_class(DEBUG)
class Aligned(Event):
    """A committed fragment was loaded into the model."""

    round: int
    fragment: int
    version: int
    steps_replaced: int
    """The number of local steps on this fragment that the commit lacks.

    With ``carry`` or ``mixing``, the model keeps a share of their effect.
    """
    waited_seconds: float
    """How long ``step`` waited for this commit because of ``overlap_steps``."""

    def __str__(self) -> str:
        return (
            f"round {self.round}: loaded version {self.version} of fragment {self.fragment}, "
            f"which does not include the last {self.steps_replaced} local steps"
        )


@event_class(DEBUG)
class LeaseRenewed(Event):
    """This node sent a heartbeat, which tells the other nodes that it is alive."""

    beat: int
    live: tuple[str, ...]
    """The nodes that this node considers live."""

    def __str__(self) -> str:
        return f"lease renewed (heartbeat {self.beat}); live nodes: {shown_learners(self.live)}"


@event_class(INFO)
class LearnerAppeared(OfLearner):
    """A node has joined the run, or has resumed sending heartbeats."""

    def __str__(self) -> str:
        return self._said("is in the run", "are in the run")


@event_class(INFO)
class LearnerLeft(OfLearner):
    """A node left the run: its lease was deleted."""

    reason: str = ""
    """``finished``, ``stopped``, ``preempted`` or ``failed``; empty if it has recorded none."""

    def __str__(self) -> str:
        left = f"left the run: {self.reason}" if self.reason else "left the run"
        return self._said(left, left)


@event_class(WARNING)
class LearnerLost(OfLearner):
    """A node stopped sending heartbeats, and its lease has expired."""

    def __str__(self) -> str:
        return self._said(
            "stopped sending heartbeats; training continues without it",
            "stopped sending heartbeats; training continues without them",
        )


@event_class(INFO)
class LeasesLeftOver(Event):
    """At joining, this node found leases that seem to belong to dead processes.

    Their nodes took part in no recent round.
    """

    learners: tuple[str, ...]

    def __str__(self) -> str:
        return (
            f"ignoring {counted(len(self.learners), 'old lease')} ({shown_names(self.learners)}) "
            "of nodes that took part in no recent round. Such a node counts as live again after "
            "its next heartbeat"
        )


@event_class(INFO)
class StopRequested(Event):
    """This node has learned at which round ``gradientmail stop`` ends the run."""

    round: int | None
    """The run's last round; None if the request was withdrawn or postponed."""

    def __str__(self) -> str:
        if self.round is None:
            return "the request to stop was withdrawn or postponed"
        return f"the run will stop after round {self.round}. To keep training, use " + advised(
            "stop", cancel=True
        )


@event_class(ERROR)
class LeaseLost(Event):
    """A newer process joined with this node's id, so this one stops publishing."""

    learner: str

    def __str__(self) -> str:
        return (
            f"another session joined as {self.learner}, so this one stops publishing. Give each "
            "session a unique learner_id"
        )


@event_class(INFO)
class Closing(Event):
    """``close`` is still merging this node's last steps. Reported at growing intervals."""

    rounds_left: int
    seconds: float

    def __str__(self) -> str:
        return (
            f"merging this node's last steps: {counted(self.rounds_left, 'round')} to go after "
            f"{self.seconds:.0f} s"
        )


@event_class(WARNING)
class ClosingWaits(Event):
    """``close`` has waited unusually long for this node's last rounds to be committed."""

    rounds: tuple[int, ...]
    at_most_seconds: float
    """If no commit comes for this many seconds, the node leaves anyway."""
    unreadable: bool = False
    """Whether the first of the rounds is committed, but this node fails to read the commit."""

    def __str__(self) -> str:
        what = "to be readable" if self.unreadable else "to be committed"
        return (
            f"waiting for {_rounds(self.rounds)} {what} before leaving. This node gives up after "
            f"{self.at_most_seconds:.0f} s without a commit; press Ctrl-C to leave now"
        )


def _rounds(numbers: tuple[int, ...]) -> str:
    """Format round numbers like ``round 3`` or ``rounds 3, 4``."""
    return f"round{'' if len(numbers) == 1 else 's'} {', '.join(map(str, numbers))}"


@event_class(WARNING)
class GaveUp(Event):
    """``close`` stopped waiting: the commits of this node's last rounds did not arrive."""

    rounds: tuple[int, ...]
    waited_seconds: float
    unreadable: bool = False
    """Whether the first of the rounds is committed, but this node fails to read the commit."""
    signalled: bool = False
    """Whether the time limit after a ``stop_on`` signal has run out."""

    def __str__(self) -> str:
        what = "no commit could be read" if self.unreadable else "nothing was committed"
        rounds = _rounds(self.rounds)
        if self.signalled:
            return (
                f"this node waited {self.waited_seconds:.0f} s after the signal, and is leaving "
                f"without the result of {rounds}. Other nodes can still merge what it has uploaded"
            )
        return (
            f"{what} for {self.waited_seconds:.0f} s, so this node is leaving without the result "
            f"of {rounds}"
        )


@event_class(WARNING)
class NeverClosed(Event):
    """The program is exiting with the session still open, so the node leaves the run now."""

    learner: str

    def __str__(self) -> str:
        return (
            f"the program is exiting with the session of {self.learner} still open, so its last "
            "steps are not merged. Call session.close(), or use the session in a with block"
        )


@event_class(INFO)
class Closed(Event):
    """The session has ended. Its lease is released, unless the store failed or did not answer."""

    learner: str
    rounds_seen: int
    clean: bool
    """False when the ``with`` body raised or the interpreter exited without ``close``."""
    merged_share: float | None = None
    """The share of this session's steps that have reached a commit; None without steps."""
    steps: int = 0
    """The optimizer steps of this session."""
    reason: str = ""
    """``finished`` at ``total_samples``, ``ended`` by ``end_run``, ``stopped`` by the command,
    ``signal``, ``early`` if the script stopped early, ``program`` if that ended by itself, or
    ``incomplete`` if the session raises ``TrainingIncomplete``."""
    progress: float | None = None
    """The share of ``total_samples`` that the commits hold, or 1 if the run has ended."""
    samples_per_second: float | None = None
    """The mean throughput of all nodes together during this session; None without steps."""
    own_samples_per_second: float | None = None
    """This node's part of ``samples_per_second``."""
    unit: str = SAMPLES
    """As in ``TrainingProgress``."""
    speedup: Speedup | None = None
    """The whole run's speed against its fastest node's; None if no two nodes trained together."""

    def __str__(self) -> str:
        how = "left the run" if self.clean else "left the run without waiting"
        if self.steps:
            how += f" after {counted(self.steps, 'step')}"
        when = f" at round {self.rounds_seen}"
        if self.rounds_seen < 0:
            when = ", before it loaded any commit"
        text = f"{self.learner} {how}{when}{_REASONS.get(self.reason, '')}"
        if self.progress is not None and self.reason != "ended":
            text += f"; {_done(self.progress)}"
        if self.samples_per_second is not None:
            speeds = _speeds(self.samples_per_second, self.own_samples_per_second, self.unit)
            text += f"; on average {speeds}"
        if self.speedup is not None:
            text = "; ".join([text, *self.speedup.sentences()])
        return text


_REASONS = {
    "finished": ", because the run has reached its total_samples",
    "ended": ", because the run has ended",
    "early": ", because its script stopped early",
    "incomplete": ", with training that the run lacks",
    "stopped": ", as gradientmail stop asked",
    "signal": ", after a signal",
    "program": ", because its training ended",
}
