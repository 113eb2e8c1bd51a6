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
from typing import NamedTuple, Self

from gradientmail.backend.base import Array, Backend
from gradientmail.core.exchange.records import Fields, RoundRecord
from gradientmail.core.exchange.sealing import Payload
from gradientmail.core.learner.counts import Counts
from gradientmail.core.run import Fragment, arrays_over
from gradientmail.events import Event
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
    fields: Sequence[Fields] = ()
    """What ``Hooks.on_snapshot`` adds to the record. It is complete once ``ready`` returns."""


@dataclass(slots=True, eq=False)
class Arrival:
    """A downloaded commit that waits for the training thread to load it into the model."""

    record: RoundRecord
    version: Version | None
    """The commit's parameters. None if they cannot be read: the round counts as seen, and the
    fragment stays unchanged."""
    staged: Mapping[str, Array]
    """Those parameters as the model takes them, usually on its devices."""
    origin: object = None
    """The result of ``Loader.stage``, for ``Loader.write``."""
    merged: int = 0
    """The learner's merged steps in earlier commits of the fragment, which this one supersedes."""


class Repair(NamedTuple):
    """A request to retake a snapshot whose pseudo-gradient was not finite, or failed to compute."""

    round: int
    local_step: int
    not_finite: tuple[str, ...]
    """The tensors that were not finite. It is empty if the delta could not be computed."""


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
    """Must set ``Context.woken``, on the event loop, which then reads what the learner has left."""
    emit_here: Callable[[Event], object] | None = None
    """Runs the event callbacks on the calling thread."""

    # From the learner

    anchors: list[Version] = field(default_factory=list)
    """For each fragment, the commit last written into the model."""
    rounds_seen: int = -1
    """The newest round whose commit the model holds."""
    counts: Counts = field(default_factory=lambda: Counts(fragments=0))
    signal: int | None = None
    """The signal that asks the node to leave soon, if any. Any thread may set it."""
    outbox: deque[Outgoing] = field(default_factory=deque)
    events: deque[Event] = field(default_factory=deque)
    next_publish: NextPublish = field(default_factory=NextPublish)
    exchange_share: float = 0.0
    """The share of the learner's time that ``step`` spends on the exchange."""
    exchange_seconds: float = 0.0
    """The seconds that ``step`` has spent on the exchange so far."""
    publishing: int = -1
    """The round of the snapshot that the learner is copying, or of the last one that it copied."""
    is_copying: bool = False
    """Whether ``step`` is reading or writing a fragment of the model."""

    # From the syncer

    news: bool = False
    arrivals: deque[Arrival] = field(default_factory=deque)
    repairs: deque[Repair] = field(default_factory=deque)
    snapshot_buffers: dict[int, SnapshotBuffer] = field(default_factory=dict)
    """The prepared snapshot buffers, by fragment."""
    others: tuple[int, int] = (-1, 0)
    """A round's number, and how many other learners have published a snapshot for that round."""
    live: int = 1
    """The number of live learners, including this one."""
    max_wait: float = 0.0
    """How many seconds a leaving learner waits for the next commit."""
    unreadable: int = -1
    """While fetching fails, the newest committed round; otherwise −1."""
    stands_by: bool = False
    """Whether the learner must not publish, because it was removed or the run is over."""
    failure: BaseException | None = None
    """The fatal error of the background thread, which ``step`` raises."""

    _bell: queue.SimpleQueue[None] = field(default_factory=queue.SimpleQueue)
    """Wakes a waiting learner. It is a queue because Ctrl-C could leave a lock held, which would
    hang the event loop."""

    def begin(self, anchors: list[Version]) -> None:
        """Start from one version per fragment. Before this call, only ``failure`` is meaningful."""
        self.anchors = anchors
        self.rounds_seen = rounds_held(anchors)
        self.counts = Counts(len(anchors))

    def release(self) -> None:
        """Release the queued buffers. Call it after the event loop has ended."""
        for queued in (self.outbox, self.arrivals, self.snapshot_buffers):
            queued.clear()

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
        """Queue a snapshot for upload, and wake the background thread."""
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
