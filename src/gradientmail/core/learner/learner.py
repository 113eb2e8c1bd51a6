"""The training thread's half of a node: counts steps, and decides when to sync.

Everything here runs on the training thread, without I/O or an event loop. If nothing is due,
``step`` only updates two counters. Otherwise it has the ``Aligner`` write the commits that have
arrived, and ``Snapshots`` copy the fragments that are due.
"""

import contextlib
import math
from collections import deque
from collections.abc import Callable, Generator
from time import perf_counter
from typing import NamedTuple

from gradientmail.backend.base import Parameters
from gradientmail.core.learner.aligner import Aligner
from gradientmail.core.learner.due import NEVER
from gradientmail.core.learner.hooks import Hooks
from gradientmail.core.learner.shared_state import NextPublish, SharedState, SnapshotBuffer, Version
from gradientmail.core.learner.snapshots import Snapshots
from gradientmail.core.learner.step_time import StepTime
from gradientmail.core.run import Fragment, Run

LONGEST_SLEEP = 0.25
"""A waiting learner checks at least this often, in seconds, whether it may go on."""


class Due(NamedTuple):
    """A count of steps or, to end a job, of samples. Whichever a node reaches first is due."""

    step: float = NEVER
    tokens: float = NEVER


def _work_off[T](entries: deque[T], apply: Callable[[T], None]) -> None:
    """Apply all queued entries. Each stays queued until then, so that Ctrl-C cannot lose it."""
    while waiting := tuple(entries):  # a copy, since the syncer may remove an entry at any moment
        entry = waiting[0]
        del waiting  # or it would keep replaced commits alive
        apply(entry)
        with contextlib.suppress(ValueError):  # the syncer has replaced it meanwhile
            entries.remove(entry)


class Learner:
    """The half of a node that runs inside ``step``: counts steps, takes snapshots, loads commits.

    It does no I/O, and reaches the syncer only through ``SharedState``. Made and used by the
    training thread alone.
    """

    def __init__(
        self,
        parameters: Parameters,
        run: Run,
        shared_state: SharedState,
        *,
        name: str,
        make_buffer: Callable[[Fragment], SnapshotBuffer],
        hooks: Hooks,
        now: Callable[[], float] = perf_counter,
    ) -> None:
        """The model must already hold the shared state's anchors."""
        self._parameters = parameters
        self._shared_state = shared_state
        self._schedule = run.schedule
        self.name = name
        self._now = now
        self.counts = shared_state.counts
        self.step_time = StepTime()
        self.snapshots = Snapshots(
            run,
            shared_state,
            hooks=hooks,
            make_buffer=make_buffer,
            step_time=self.step_time,
            now=now,
        )
        self.aligner = Aligner(
            parameters, run, shared_state, self.snapshots, hooks=hooks, name=name
        )
        self._began = now()
        self._busy = 0.0
        """The seconds that all calls of ``act`` have taken."""
        self._checks_steps = True
        self._act_at: float = 0
        """The step at which ``step`` next calls ``act``, unless news comes first."""
        self._act_at_tokens: float = 0
        """The count of samples at which it does so, if that is reached earlier."""
        self._users = 0
        """The number of calls using the model. A signal handler may start one within another."""
        self._settled: tuple[Version, ...] = ()
        self.has_left = False
        self.before_failing: Callable[[BaseException], BaseException] = lambda error: error
        """Gets the background thread's fatal error, and returns the one to raise."""

    @property
    def rounds_seen(self) -> int:
        """The newest round whose commit the model holds."""
        return self._shared_state.rounds_seen

    @property
    def signal(self) -> int | None:
        """The signal that asks the node to leave soon, if any."""
        return self._shared_state.signal

    @property
    def is_using_model(self) -> bool:
        """Whether a call that may write to the model is in progress, such as loading a state."""
        return self._users > 0

    # Every step

    def step(self, samples: int, acts: bool = True) -> None:
        """Count one optimizer step over ``samples`` samples; load commits and publish when due.

        With ``acts=False`` it only counts, and the caller has to call ``act``.
        """
        if self._checks_steps:
            self._checks_steps = self._parameters.check_step() is not False
        counts = self.counts
        counts.tokens += samples
        counts.step += 1
        is_due = counts.step >= self._act_at or counts.tokens >= self._act_at_tokens
        if (is_due or self._shared_state.news) and acts:
            self.act()

    def act(self) -> None:
        """Load new commits and take due snapshots, as part of the step that was counted last."""
        with self.using_model():
            self._parameters.finish_steps()
            entered = self._now()
            if not self.step_time.is_settled:
                self.step_time.mark(self.counts.step, entered)
            self.snapshots.post()  # one that Ctrl-C has interrupted
            with self._shared_state.copying():
                self.take_news()
                self.take_snapshots(entered)
            self.wait_if_needed()
            self.schedule_publish()
        self._busy = self._busy + self._now() - entered
        self._shared_state.exchange_seconds = self._busy
        self.aligner.waited = 0.0

    def take_news(self) -> None:
        """Apply requested repairs and new commits, or raise the background thread's error."""
        shared_state = self._shared_state
        try:
            self.clear_news()
            if shared_state.failure is not None:
                raise self.before_failing(shared_state.failure)
            _work_off(shared_state.repairs, self.aligner.repair)
            _work_off(shared_state.arrivals, self.aligner.align)
        except BaseException:  # also Ctrl-C, after which a notebook may train on
            shared_state.news = True
            raise

    def clear_news(self) -> None:
        """Clear the news flag, and make every step act until ``schedule_publish`` has run.

        That way no news is lost if Ctrl-C interrupts before ``schedule_publish`` has finished.
        """
        self._act_at = 0
        self._shared_state.news = False

    def take_snapshots(self, step_ended_at: float) -> None:
        """Take all snapshots that are due. ``step_ended_at`` is on the learner's clock."""
        while not self.has_left and self.counts.step >= self.snapshots.due_at():
            self.step_time.mark(self.counts.step, step_ended_at)
            self.snapshots.take(final=False)

    def wait_if_needed(self) -> None:
        """Block until the next step may begin, and load the commits that arrive meanwhile."""
        while self.may_wait and self.is_ahead():
            self.await_news()

    def schedule_publish(self) -> None:
        """Choose the step of the next ``act``, and publish when the next round is due."""
        shared_state = self._shared_state
        step = self.counts.step
        step_seconds = self.step_time.seconds
        due = self.snapshots.due_at()
        round_number = self.snapshots.next_round()
        trained_at = self.counts.fragments[self._schedule.fragment(round_number)].overwritten_at + 1
        upcoming = NextPublish(step_seconds=step_seconds)
        previous = shared_state.next_publish
        if math.isfinite(due):
            upcoming = NextPublish(
                round_number, (due - max(step, trained_at)) * step_seconds, step_seconds
            )
        shared_state.next_publish = upcoming
        shared_state.exchange_share = self._busy / max(self._now() - self._began, 1e-9)
        if upcoming.round != previous.round:
            shared_state.wake()
        self._act_at, self._act_at_tokens = self.next_act(due)

    def next_act(self, snapshot_at: float) -> Due:
        """Return when ``step`` must act even without news, given the next snapshot's step."""
        timed_at = NEVER if self.step_time.is_settled else self.counts.step + 1
        return Due(min(snapshot_at, self.snapshots.waits_at(), timed_at))

    @property
    def acts_at(self) -> Due:
        """When ``step`` next calls ``act``, unless news comes first."""
        return Due(self._act_at, self._act_at_tokens)

    # Waiting

    @property
    def may_wait(self) -> bool:
        """Whether ``step`` may block. It may not once the node has left, or has got a signal."""
        return not (self.has_left or self.signal)

    def is_ahead(self) -> bool:
        """Whether a round published ``overlap_steps`` or more steps ago is still in flight."""
        return self.counts.step >= self.snapshots.waits_at()

    def await_news(self, pause: float = math.inf) -> None:
        """Sleep briefly or until there is news, and load the commits that have arrived.

        A finite ``pause`` limits the sleep, which then counts as a part of the step's time.
        """
        began = self._now()
        self._shared_state.wait(min(pause, LONGEST_SLEEP))
        if pause == math.inf:
            self.note_wait(self._now() - began)
        with self._shared_state.copying():
            self.take_news()

    def note_wait(self, seconds: float) -> None:
        """Record time spent waiting for a commit, and exclude it from the step time."""
        self.aligner.waited += seconds
        self.step_time.leave_out(seconds)

    # Leaving

    def note_stop_signal(self, signal: int) -> None:
        """Handle a stop signal: no longer block in ``step``, and flush when leaving."""
        self._shared_state.signal = self.signal or signal

    def settle(self) -> None:
        """Load this node's latest committed version of each fragment into the model."""
        self._settled = self._settled or tuple(self._shared_state.anchors)
        for version in self._settled:
            self._parameters.apply(self._parameters.stage(version.arrays))

    def release(self) -> None:
        """Release all buffers and the model; only ``rounds_seen`` and the counts stay usable."""
        self.has_left = True
        if not self._users:
            self._shared_state.anchors.clear()
            self.snapshots.release()
            self._settled = ()
            self._parameters.release_model()

    @contextlib.contextmanager
    def using_model(self) -> Generator[None]:
        """Keep the model and the anchors, even if a signal handler closes the session meanwhile.

        The interrupted call may then overwrite the last commits, so they are written again.
        """
        users = self._users
        try:
            self._users = users + 1
            yield
        finally:
            self._users = users
            if self.has_left and not users:
                if self._settled:
                    self.settle()
                self.release()
