"""The only state that a node's training thread and background thread share.

The background thread, which runs the event loop, never uses the ``Learner``, and the training
thread never reads the syncer's state. The training thread posts snapshots and takes arrivals
(downloaded commits); the background thread does the reverse.

Most fields have one writer. The rest change only by atomic operations. The background thread adds
to ``repairs``, ``snapshot_buffers`` and ``arrivals``, and the training thread removes from them.
The background thread also removes unneeded buffers, and arrivals that a newer commit supersedes.

The background thread sets ``news`` after each change, and the training thread clears it before
reading. So the training thread may read a change twice, but never misses one.
"""

import contextlib
import queue
from collections import deque
from collections.abc import Callable, Generator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol, Self

from gradientmail.backend.base import Array, Backend
from gradientmail.core.exchange.records import LoopState, RoundRecord
from gradientmail.core.exchange.sealing import Payload
from gradientmail.core.learner.counts import Counts
from gradientmail.core.learner.step_time import LoopLoad
from gradientmail.events import Event
from gradientmail.features.job.holdings import Holding
from gradientmail.features.job.ledger import Ledger
from gradientmail.features.job.length import Length
from gradientmail.features.model_state.stored_state import StoredState
from gradientmail.node.run import Fragment, arrays_over
from gradientmail.node.states import StopReason
from gradientmail.utils.buffers import Take
from gradientmail.utils.pages import touch


@dataclass(frozen=True, slots=True)
class SnapshotBuffer:
    """A payload buffer for one fragment's parameters, and arrays that view it.

    Its pages are already mapped, so a copy into it causes no page faults.
    """

    buffer: memoryview
    arrays: Mapping[str, Array]

    @classmethod
    def of(cls, fragment: Fragment, backend: Backend, take: Take) -> Self:
        """Allocate a snapshot buffer, and touch all its pages. Safe on any thread."""

        def warm(nbytes: int) -> memoryview:
            buffer = take(nbytes)
            touch(buffer)
            return buffer

        buffer = fragment.theta.blank(warm)
        return cls(buffer, arrays_over(backend, buffer, fragment.theta))


@dataclass(frozen=True, slots=True)
class Version:
    """One commit of a fragment, held in CPU memory. Its values are never modified."""

    number: int
    """The number of the fragment's commits so far; 0 for the initial parameters."""
    payload: Payload
    arrays: dict[str, Array]
    """Host arrays that view ``payload``. They are replaced if the payload moves to a file."""


def rounds_held(versions: Sequence[Version]) -> int:
    """Return the last round up to which ``versions``, one per fragment, include every commit."""
    first_missing = min(
        version.number * len(versions) + fragment for fragment, version in enumerate(versions)
    )
    return first_missing - 1


@dataclass(frozen=True, slots=True)
class Outgoing:
    """A snapshot to upload: a copy of a fragment's parameters, and the counters at that moment."""

    round: int
    fragment: int
    local_step: int
    steps: int
    tokens: int
    rounds_seen: int
    step_seconds: float
    final: bool
    anchor: Version
    copy: SnapshotBuffer
    ready: Callable[[], None]
    """Blocks until ``copy`` is complete. Safe on any thread."""
    started: float
    """The value of ``time.perf_counter`` when the copy was made."""
    metrics: Mapping[str, tuple[Any, int]] = field(default_factory=dict)
    """Each metric's sum and count since the last snapshot.

    Any thread may convert such a sum with ``float``. Those of several ranks appear with ``ready``.
    """
    rate_factor: float = 1.0
    """What the training loop has multiplied its learning rate by, as a mean over the ``steps``."""
    loop: LoopState | None = None
    counter: tuple[int, int] | None = None
    adds: Holding | None = None


@dataclass(frozen=True, slots=True)
class Origin:
    """The parameters and counters at the point where a node's unmerged steps begin.

    When the node loads a commit, it keeps the fraction ``carry`` of its progress since this point.
    """

    anchor: Version
    """This object is valid only while ``anchor`` is the last commit loaded into the model."""
    staged: Mapping[str, Array]
    """The parameters at the snapshot that was merged, or those of ``anchor`` if none was."""
    steps: int
    """The number of steps from ``anchor`` to ``staged``. A commit has merged these steps."""
    tokens: int


@dataclass(slots=True, eq=False)
class Arrival:
    """A downloaded commit that waits for the training thread to load it into the model."""

    record: RoundRecord
    version: Version | None
    """The commit's parameters. None if they cannot be read: the round counts as seen, and the
    fragment stays unchanged."""
    staged: Mapping[str, Array]
    origin: Origin | None = None
    """Where the learner's unmerged steps began; None if ``carry`` does not apply to this commit."""
    merged: int = 0
    """The learner's merged steps in earlier commits of the fragment, which this one supersedes."""


class Repair(NamedTuple):
    """A request to retake a snapshot whose pseudo-gradient was not finite, or failed to compute."""

    round: int
    local_step: int
    not_finite: tuple[str, ...]
    """The tensors that were not finite. It is empty if the delta could not be computed."""


class StateCopy(NamedTuple):
    """A copy of the model's state to upload: the tensors that differ from the version ``base``."""

    number: int
    base: StoredState | None
    arrays: Mapping[str, Any]

    @property
    def nbytes(self) -> int:
        """About the size of its payload."""
        changed = sum(array.nbytes for array in self.arrays.values())
        return max(changed, self.base.record.payload.size if self.base else 0)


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


class NextPublish(NamedTuple):
    """When this node will take its next snapshot. Other nodes' snapshots can bring that forward."""

    round: int | None = None
    """The round to publish; None while the learner waits for a commit."""
    due_seconds: float = 0.0
    """Seconds until the round is due, counted from when the learner scheduled it."""
    step_seconds: float = 0.0


@dataclass(slots=True)
class SharedState:
    """The queues and flags through which a node's training thread and background thread talk.

    Snapshots and events go to the background thread; commits and news of the run come back.
    """

    wake: Callable[[], None]
    """Notifies the background thread that ``outbox``, ``events`` or ``next_publish`` changed."""
    emit_here: Callable[[Event], object] | None = None
    """Runs the event callbacks on the calling thread."""

    # From the learner

    anchors: list[Version] = field(default_factory=list)
    """For each fragment, the commit last written into the model."""
    rounds_seen: int = -1
    """The newest round whose commit the model holds."""
    counts: Counts = field(default_factory=lambda: Counts(fragments=0))
    length: Length = field(default_factory=lambda: Length(Ledger((), 1, 0, None), Counts(1)))
    signal: int | None = None
    """The ``stop_on`` signal that was received, if any. Any thread may set it."""
    outbox: deque[Outgoing] = field(default_factory=deque)
    state_copies: deque[StateCopy] = field(default_factory=deque)
    keeps_state_local: bool = False
    """Whether the node neither offers the model's state, nor loads the run's."""
    events: deque[Event] = field(default_factory=deque)
    next_publish: NextPublish = field(default_factory=NextPublish)
    exchange_share: float = 0.0
    """The share of the learner's time that ``step`` spends on the exchange."""
    exchange_seconds: float = 0.0
    """That time in seconds."""
    loop_load: LoopLoad = field(default_factory=LoopLoad)
    publishing: int = -1
    """The round of the snapshot that the learner is copying, or of the last one that it copied."""
    loop: LoopState | None = None
    """What the next snapshots report of the training loop; None unless it has a length."""
    is_copying: bool = False
    """Whether ``step`` is reading or writing a fragment of the model."""

    is_in_outage: bool = False
    """Whether the store fails now. The background thread sets it."""
    outage_step: int = 0
    """The node's step when the store has last failed. The background thread sets it."""

    # From the session's data services, on either thread

    needs_all_steps: bool = False
    """Whether this node's last steps must be committed, or their data is lost to the run."""
    supplies: tuple[Supply, ...] = ()
    """The sharded data sets that the node reads now."""
    shares_data: bool = False
    """Whether other nodes take over the data that this one does not read."""
    passes: float = 0.0
    """About how many times the nodes have read a shuffled data set, since this one began to."""
    is_idle: bool = False
    """Whether the learner waits for data, and makes no steps."""

    # From the syncer

    news: bool = False
    arrivals: deque[Arrival] = field(default_factory=deque)
    state: StoredState | None = None
    """The newest version of the model's state. The model may not hold it yet."""
    is_storing_state: bool = False
    """Whether the first attempt to upload a copy of the state is under way."""
    repairs: deque[Repair] = field(default_factory=deque)
    snapshot_buffers: dict[int, SnapshotBuffer] = field(default_factory=dict)
    """The prepared snapshot buffers, by fragment."""
    records: tuple[RoundRecord, ...] = ()
    """The run's recent records, the newest last. The model may not hold their commits yet."""
    loops: tuple[LoopState, ...] = ()
    others: tuple[int, int] = (-1, 0)
    """A round's number, and how many other learners have published a snapshot for that round."""
    live: int = 1
    """The number of live learners, including this one."""
    present: frozenset[str] = frozenset()
    """Their names."""
    beats: dict[str, int | None] = field(default_factory=dict)
    """The number of each one's newest heartbeat."""
    is_ending: bool = False
    """Whether the run's end is due. The model may not hold the commit that says so yet."""
    usual_wait: float = 0.0
    """Within how many seconds a commit arrives, as long as any node trains."""
    max_wait: float = 0.0
    """How many seconds a leaving learner waits for the next commit."""
    unreadable: int = -1
    """While fetching fails, the newest committed round; otherwise −1."""
    stop_round: int | None = None
    """The round after which the run stops; None unless a stop was requested."""
    is_out: bool = False
    """Whether ``gradientmail stop --node`` has removed this node from the run."""
    stands_by: bool = False
    """Whether the learner must not publish, because it was removed or the run is over."""
    failure: BaseException | None = None
    """The fatal error of the background thread, which ``step`` raises."""

    _bell: queue.SimpleQueue[None] = field(default_factory=queue.SimpleQueue)
    """Wakes a waiting learner. It is a queue because Ctrl-C could leave a lock held, which would
    hang the event loop."""

    def begin(self, anchors: list[Version], ledger: Ledger) -> None:
        """Start from one version per fragment. Before this call, only ``failure`` is meaningful."""
        self.anchors = anchors
        self.rounds_seen = rounds_held(anchors)
        self.counts = Counts(len(anchors))
        self.length = Length(ledger, self.counts)

    def progress(self) -> float | None:
        """The share of the run's ``total_samples`` that is done; None if it has no length."""
        return self.length.progress()

    def has_ended(self) -> bool:
        """Whether the model holds the run's last round, or this node was taken out."""
        stop_round = self.stop_round
        is_stopped = stop_round is not None and self.rounds_seen >= stop_round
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
        if self.signal is not None:
            return StopReason.SIGNAL
        return StopReason.STOPPED if self.has_ended() else None

    def will_stop(self) -> bool:
        """Whether the node has failed, or will be stopping at its next steps. Thread-safe."""
        if self.is_out or self.failure is not None or self.signal is not None:
            return True
        if not self.records:
            return False
        latest = self.records[-1]
        stop_round = self.stop_round
        is_stopped = stop_round is not None and latest.round >= stop_round
        return is_stopped or self.is_ending or self.length.is_cut_short

    def release(self) -> None:
        """Release the queued buffers. Call it after the event loop has ended."""
        for queued in (self.outbox, self.arrivals, self.snapshot_buffers, self.state_copies):
            queued.clear()
        self.state = None

    # The syncer's side

    def notify_learner(self) -> None:
        """Set ``news`` and wake a waiting learner."""
        self.news = True
        if self._bell.empty():
            self._bell.put(None)

    def fail(self, error: BaseException) -> None:
        """Make the next ``step``, or a waiting one, raise ``error``."""
        if self.failure is None:
            self.failure = error
        self.notify_learner()

    # The learner's side

    def wait(self, seconds: float) -> bool:
        """Wait up to ``seconds`` for news, and return whether there is any. May return early."""
        if not self.news:
            with contextlib.suppress(queue.Empty):
                self._bell.get(timeout=seconds)
        return self.news

    @contextlib.contextmanager
    def copying(self) -> Generator[None]:
        """Defer events and heavy background work during this block, to free cores for the copy."""
        try:
            self.is_copying = True
            yield
        finally:
            self.is_copying = False
            if self.events:
                self.wake()

    def post(self, outgoing: Outgoing) -> None:
        """Send a snapshot."""
        self.outbox.append(outgoing)
        self.wake()

    def emit(self, event: Event) -> None:
        """Send an event to the callbacks, which run on the background thread."""
        self.events.append(event)
        if not self.is_copying:
            self.wake()

    def emit_in_step(self, event: Event) -> None:
        """Call the callbacks inside ``step``, so that they act before the next optimizer step."""
        if self.emit_here is None:
            self.emit(event)
        else:
            self.emit_here(event)
