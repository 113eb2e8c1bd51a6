"""What a node's two threads share about its job, and about the other nodes."""

import secrets
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from gradientmail.core.exchange.records import RoundRecord
from gradientmail.core.learner.shared_state import SharedState
from gradientmail.features.job.counts import JobCounts
from gradientmail.features.job.fields import LoopState
from gradientmail.features.job.ledger import JobLedger
from gradientmail.features.job.length import Length
from gradientmail.features.job.stop_reasons import INTERRUPTIONS, RUN_IS_OVER, StopReason


class RunState(NamedTuple):
    """The run's state as a training loop sees it: progress, live nodes, and whether to stop."""

    rounds_seen: int = -1
    live: int = 1
    stop_reason: StopReason | None = None
    samples_seen: int = 0
    signal: int | None = None
    progress: float | None = None
    seed: int = 0
    rate_factor: float = 1.0
    momentum_power: float = 1.0
    loops: tuple[LoopState, ...] = ()
    keeps_seeds: bool = False
    """Whether the script's random generators are left alone, as on the node that made the run."""
    scale: float = 1.0
    """What one of this node's samples counts as. It is below 1 if a job has several data sets."""
    is_newcomer: bool = False
    """Whether a node that came before this one holds a lease. The run's creator has none such."""

    @property
    def stopping(self) -> bool:
        """Whether the training loop should end."""
        return self.stop_reason is not None

    @property
    def is_finished(self) -> bool:
        """Whether the run has reached its length, or a node has ended it."""
        return self.stop_reason in RUN_IS_OVER

    @property
    def is_interrupted(self) -> bool:
        """Whether a signal or ``gradientmail stop`` asks this node to leave an unfinished run."""
        return self.stop_reason in INTERRUPTIONS


class Supply(Protocol):
    """The positions of one sharded data set that a node has yet to train on."""

    @property
    def cursor(self) -> str:
        """The name of the data set's cursor."""
        ...

    @property
    def is_released(self) -> bool:
        """Whether the node no longer reads it."""
        ...

    @property
    def is_used_up(self) -> bool:
        """Whether the node has trained on all its positions, and the cursor has none free."""
        ...

    def take_over(self, silent_since: int) -> None:
        """Ask for the positions of nodes that are in no round after ``silent_since``."""
        ...


@dataclass(slots=True, eq=False)
class JobState:
    """The job's counterpart of the core's ``SharedState``. Each field has one writer."""

    shared: SharedState
    is_holding_back: Callable[[], bool] = lambda: False
    """Whether the node itself delays its requests now, so that a wait is not the store's."""

    # From the learner
    counts: JobCounts = field(default_factory=lambda: JobCounts(fragments=0))
    length: Length = field(default_factory=lambda: Length(JobLedger((), 1, 0, None), JobCounts(1)))
    process: int = field(default_factory=lambda: secrets.randbits(24))
    """Tells this process's running count of samples from that of an earlier one."""
    loop: LoopState | None = None
    """What the next snapshots report of the training loop; None unless it has a length."""

    # From the session's data services, on either thread
    needs_all_steps: bool = False
    """Whether this node's last steps must be committed, or their data is lost to the run."""
    supplies: tuple[Supply, ...] = ()
    """The sharded data sets that the node reads now."""
    shares_data: bool = False
    """Whether other nodes take over the data that this one does not read."""
    passes: float = 0.0
    """About how many times the nodes have read a shuffled data set, since this one began to."""
    is_unadmitted: bool = False
    """Whether the node had to begin on data that the run has not assigned. It publishes nothing."""
    is_idle: bool = False
    """Whether the learner waits for data, and makes no steps."""

    # From the syncer
    records: tuple[RoundRecord, ...] = ()
    """The run's recent records, the newest last. The model may not hold their commits yet."""
    loops: tuple[LoopState, ...] = ()
    present: frozenset[str] = frozenset()
    """The names of the live learners, including this one."""
    beats: dict[str, int | None] = field(default_factory=dict)
    """The number of each one's newest heartbeat."""
    is_ending: bool = False
    """Whether the run's end is due. The model may not hold the commit that says so yet."""
    usual_wait: float = 0.0
    """Within how many seconds a commit arrives, as long as any node trains."""
    stop_round: int | None = None
    """The round after which the run stops; None unless a stop was requested."""
    is_out: bool = False
    """Whether ``gradientmail stop --node`` has removed this node from the run."""

    def begin(self, ledger: JobLedger) -> None:
        """Start from the run's ``ledger``. Call it after ``SharedState.begin``."""
        self.counts = JobCounts(len(self.shared.anchors), ledger.total)
        self.shared.counts = self.counts
        self.length = Length(ledger, self.counts)

    def progress(self) -> float | None:
        """The share of the run's ``total_samples`` that is done; None if it has no length."""
        return self.length.progress()

    def has_ended(self) -> bool:
        """Whether the model holds the run's last round, or this node was taken out."""
        stop_round = self.stop_round
        is_stopped = stop_round is not None and self.shared.rounds_seen >= stop_round
        return self.length.is_reached or is_stopped or self.is_out

    def is_stopping(self) -> bool:
        """Whether the training loop should end."""
        return self.stop_reason() is not None

    def stop_reason(self) -> StopReason | None:
        """Why the training loop should end; None while it should go on."""
        if self.length.ledger.is_finished:
            return StopReason.FINISHED
        if self.length.is_cut_short:
            return StopReason.ENDED
        if self.shared.signal is not None:
            return StopReason.SIGNAL
        return StopReason.STOPPED if self.has_ended() else None

    def will_stop(self) -> bool:
        """Whether the node has failed, or will be stopping at its next steps. Thread-safe."""
        if self.is_out or self.shared.failure is not None or self.shared.signal is not None:
            return True
        if not self.records:
            return False
        latest = self.records[-1]
        stop_round = self.stop_round
        is_stopped = stop_round is not None and latest.round >= stop_round
        return is_stopped or self.is_ending or self.length.is_cut_short
