"""The training thread's half of a node: counts steps, and decides when to sync.

Everything here runs on the training thread, without I/O or an event loop. If nothing is due,
``step`` only updates two counters. Otherwise it has the ``Aligner`` write the commits that have
arrived, and ``Snapshots`` copy the fragments that are due.
"""

import contextlib
import math
import secrets
from collections import deque
from collections.abc import Callable, Generator, Sequence
from functools import partial
from time import perf_counter, thread_time
from typing import NamedTuple

from gradientmail.backend.base import Parameters
from gradientmail.core.exchange.records import LoopState
from gradientmail.core.learner.aligner import Aligner
from gradientmail.core.learner.counts import SavedCounts
from gradientmail.core.learner.due import NEVER, SnapshotTimer
from gradientmail.core.learner.shared_state import NextPublish, SharedState, SnapshotBuffer, Version
from gradientmail.core.learner.snapshots import Snapshots
from gradientmail.core.learner.step_time import LoopLoad, LoopMeter, StepTime
from gradientmail.features.job.job_end import JobEnd
from gradientmail.features.job.overrun import Overrun
from gradientmail.features.model_state.model_state import ModelState
from gradientmail.node.elders import Elders
from gradientmail.node.run import Fragment, Run
from gradientmail.node.states import INTERRUPTIONS, RUN_IS_OVER, StopReason

MOST_DISCARDS = 3
"""After this many NaNs in a row, a loop no longer tries to make up for the steps that they cost."""
SEED_BITS = 31
"""NumPy's global generator takes 32 bits, and scripts add a rank or an epoch to their seed."""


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
        carry: float | None = 0.0,
        poll_interval: float = 0.0,
        now: Callable[[], float] = perf_counter,
        cpu_time: Callable[[], float] = thread_time,
        blocks: bool = True,
    ) -> None:
        """The model must already hold the shared state's anchors.

        With ``blocks=False``, ``step`` never waits for a commit, and the caller has to.
        """
        self._parameters = parameters
        self._shared_state = shared_state
        self._schedule = run.schedule
        self.name = name
        self._now = now
        self._cpu_time = cpu_time
        self._blocks = blocks
        self.seed = secrets.randbits(SEED_BITS)
        self._keeps_seeds = False
        self.counts = shared_state.counts
        self.step_time = StepTime()
        carries = run.carries(carry)
        self.model_state = ModelState(parameters, run, shared_state, name, now)
        self.elders = Elders(shared_state, name, len(run.fragments))
        self.snapshots = Snapshots(
            parameters,
            run,
            shared_state,
            model_state=self.model_state,
            make_buffer=make_buffer,
            timer=SnapshotTimer(run.timing, poll_interval, now),
            step_time=self.step_time,
            measure_load=self._measure_load,
        )
        self.aligner = Aligner(
            parameters,
            run,
            shared_state,
            self.snapshots,
            model_state=self.model_state,
            name=name,
            carry=carry if carries else 0.0,
        )
        self._overrun = Overrun(shared_state)
        self.job_end = JobEnd(run, shared_state, self.snapshots, name, now)
        self._began = now()
        self._busy = 0.0
        """The seconds that all calls of ``act`` have taken."""
        self._loop_meter = LoopMeter()
        self._checks_steps = type(parameters).check_step is not Parameters.check_step
        self._act_at: float = 0
        """The step at which ``step`` next has work to do, unless news comes first."""
        self._act_at_tokens: float = 0
        """Likewise, the count of samples at which the job may have nothing left for this node."""
        self._users = 0
        """The number of calls using the model. A signal handler may start one within another."""
        self._settled: tuple[Version, ...] = ()
        self.has_left = False
        self.before_failing: Callable[[BaseException], BaseException] = lambda error: error
        """Gets the background thread's fatal error, and returns the one to raise."""
        self.note_steps: Callable[[int], None] = lambda _: None
        """Gets the number of steps since the last ``act``."""
        self._acted_at = 0

    @property
    def rounds_seen(self) -> int:
        """The newest round whose commit the model holds."""
        return self._shared_state.rounds_seen

    @property
    def signal(self) -> int | None:
        """The ``stop_on`` signal that was received, if any."""
        return self._shared_state.signal

    @property
    def is_using_model(self) -> bool:
        """Whether a call that may write to the model is in progress, such as loading a state."""
        return self._users > 0

    def keep_seeds(self, seed: int) -> None:
        """Use this ``seed``, and leave the script's own random generators alone."""
        self.seed = seed
        self._keeps_seeds = True

    # Every step

    def step(self, samples: int, acts: bool = True) -> None:
        """Count one optimizer step over ``samples`` samples; load commits and publish when due.

        A node with several ranks passes ``acts=False``, and calls ``act`` when its ranks are in
        sync.
        """
        if self._checks_steps:
            self._parameters.check_step()
        counts = self.counts
        counts.tokens += samples
        counts.step += 1
        is_due = counts.step >= self._act_at or counts.tokens >= self._act_at_tokens
        if (is_due or self._shared_state.news) and acts:
            self.act()

    def needs_model(self) -> bool:
        """Whether ``act`` has work to do.

        If news merely moves the step at which the next round is due, this method handles it itself.
        """
        shared_state = self._shared_state
        if shared_state.news:
            self._take_notice()
            has_work = shared_state.arrivals or shared_state.repairs or self.model_state.is_behind
            if has_work or shared_state.failure is not None:
                shared_state.news = True
                return True
            self._overrun.check(self.counts.step)
            self.schedule_publish()
        is_at_end = self.counts.tokens >= self._act_at_tokens or self.job_end.is_reached
        return self.counts.step >= self._act_at or is_at_end

    def act(self) -> None:
        """Load new commits and take due snapshots, as part of the step that was counted last."""
        if not self.counts.tokens:
            raise ValueError("samples was 0 on all ranks; each sample must be counted by one rank")
        with self.using_model():
            self._parameters.finish_steps()
            self.note_steps(self.counts.step - self._acted_at)
            self._acted_at = self.counts.step
            entered = self._now()
            if not self.step_time.is_settled:
                self.step_time.mark(self.counts.step, entered)
            self.snapshots.post()
            with self._shared_state.copying():
                self.take_news()
                # At the job's end, a snapshot is a final one.
                is_training = not self.job_end.would_flush()
                while (
                    is_training
                    and not self.has_left
                    and self.counts.step >= self.snapshots.due_at()
                ):
                    self.step_time.mark(self.counts.step, entered)
                    self.snapshots.take(final=False)
            if self._blocks:
                self._wait_while(self.must_wait)
            self._overrun.check(self.counts.step)
            self.schedule_publish()
        self._busy = self._busy + self._now() - entered
        self._shared_state.exchange_seconds = self._busy
        self.aligner.waited = 0.0

    def await_end(self) -> bool:
        """Wait until the run holds all steps of a loop that has ended. Return if it lacks others.

        The loop must then go on, since a node has died with some steps, or a NaN has spoiled them.
        """
        job_end = self.job_end
        job_end.note_own_end()
        with self.using_model():
            self._parameters.finish_steps()
            self._wait_while(partial(job_end.holds_back, is_done=True))
            self.schedule_publish()
        has_length = self._shared_state.length.total is not None
        is_futile = job_end.patience.is_used_up or self.counts.futile_discards >= MOST_DISCARDS
        return has_length and not (is_futile or self._shared_state.is_stopping())

    def publish_ahead(self) -> None:
        """Flush without leaving, since no more steps may follow. Repeat it as commits arrive."""
        snapshots = self.snapshots
        with self.using_model(), self._shared_state.copying():
            try:
                snapshots.is_flushing = True
                self.take_news()
                while snapshots.can_take(self._schedule.fragments):
                    snapshots.take(final=False)
            finally:
                snapshots.is_flushing = False
            self.schedule_publish()

    def add_samples(self, samples: int) -> None:
        """Add the samples that other ranks had in the steps counted so far."""
        self.counts.tokens += samples

    def _measure_load(self) -> LoopLoad:
        return self._loop_meter.mark(
            self.counts.step, in_step=self._busy, wall=self._now(), cpu=self._cpu_time()
        )

    def run_state(self) -> RunState:
        """Return the current state of the run, as the training loop sees it."""
        shared_state = self._shared_state
        return RunState(
            rounds_seen=shared_state.rounds_seen,
            live=max(shared_state.live, 1),
            stop_reason=shared_state.stop_reason(),
            samples_seen=shared_state.length.committed,
            signal=shared_state.signal,
            progress=shared_state.progress(),
            seed=self.seed,
            rate_factor=self.snapshots.rate_factor.at(self.counts.step),
            loops=shared_state.loops,
            momentum_power=self.snapshots.rate_factor.momentum_power,
            keeps_seeds=self._keeps_seeds,
            scale=shared_state.length.ledger.scale,
            is_newcomer=not self._keeps_seeds and bool(self.elders.present()),
        )

    def steps_to_count(self) -> float:
        """The steps until ``act`` is next due, at least 1. News can make it due earlier."""
        return max(self._act_at - self.counts.step, 1)

    def _take_notice(self) -> None:
        """Clear the news flag, and make every step act until ``schedule_publish`` has run.

        That way no news is lost if Ctrl-C interrupts before ``schedule_publish`` has finished.
        """
        self._act_at = 0
        self._shared_state.news = False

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
        timed_at = NEVER if self.step_time.is_settled else step + 1
        self._act_at = min(due, self.snapshots.waits_at(), timed_at, self._overrun.warns_at)
        self._act_at_tokens = self.job_end.due_tokens()

    def take_news(self) -> None:
        """Apply requested repairs and new commits, or raise the background thread's error."""
        shared_state = self._shared_state
        try:
            self._take_notice()
            if shared_state.failure is not None:
                raise self.before_failing(shared_state.failure)
            _work_off(shared_state.repairs, self.aligner.repair)
            _work_off(shared_state.arrivals, self.aligner.align)
            self.model_state.load()
        except BaseException:  # also Ctrl-C, after which a notebook may train on
            shared_state.news = True
            raise

    # Resuming

    def resume(self, step: int, published_at: int, rows: Sequence[SavedCounts]) -> None:
        """Resume from a checkpoint, before the first step. ``rows`` is for ``Counts.resume``.

        Rounds in flight are forgotten: their snapshots may never have been uploaded. The learner
        publishes the first uncommitted round next. If the mailbox already holds its snapshot for
        that round, the stored snapshot is used.
        """
        self.snapshots.published_at = published_at
        self._act_at = 0
        self.counts.resume(step, rows)
        self._shared_state.length.resume()

    # Waiting

    def is_ahead(self) -> bool:
        """Whether a round published ``overlap_steps`` or more steps ago is still in flight."""
        return self.counts.step >= self.snapshots.waits_at()

    def must_wait(self) -> bool:
        """Whether the next step has to wait: for a commit, or until the job has work again."""
        return self.job_end.holds_back() or self.is_ahead()

    def _wait_while(self, must_wait: Callable[[], bool]) -> None:
        try:
            while not (self.has_left or self.signal) and must_wait():
                began = self._now()
                self._shared_state.wait(min(self.job_end.delay, 0.25))
                if self.job_end.delay == math.inf:  # keeping the pace is a part of each step
                    self.note_wait(self._now() - began)
                with self._shared_state.copying():
                    self.take_news()
        except BaseException:  # such as Ctrl-C, after which a notebook may train on
            self.job_end.stop_waiting()
            raise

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
        self.model_state.settle()

    def discard_steps(self) -> None:
        """Replace the model's weights by the last commits, and forget the steps that they lack."""
        self.settle()
        self.counts.discard(range(len(self.counts.fragments)), self._shared_state.length.total)

    def release(self) -> None:
        """Release all buffers and the model; only ``rounds_seen`` and the counts stay usable."""
        self.has_left = True
        if not self._users:
            self._shared_state.anchors.clear()
            self.snapshots.release()
            self.model_state.release()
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
