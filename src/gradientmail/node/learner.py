"""The learner with all features, and the run's state as a training loop sees it."""

import math
import secrets
from collections.abc import Callable, Sequence
from functools import partial
from time import perf_counter, thread_time
from typing import override

from gradientmail.backend.base import Parameters
from gradientmail.core.learner.due import SnapshotTimer
from gradientmail.core.learner.hooks import Hooks
from gradientmail.core.learner.learner import Due, Learner
from gradientmail.core.learner.loader import Loader
from gradientmail.core.learner.shared_state import SnapshotBuffer
from gradientmail.core.run import Fragment
from gradientmail.features.job.bookkeeping import LedgerListener
from gradientmail.features.job.counts import JobCounts, SavedCounts
from gradientmail.features.job.elders import Elders
from gradientmail.features.job.job_end import JobEnd
from gradientmail.features.job.state import RunState
from gradientmail.features.metrics.sums import MetricSums
from gradientmail.features.model_state.model_state import ModelState
from gradientmail.features.model_state.restarted_adapters import RestartedAdapters
from gradientmail.features.recipes.node_rates import RateListener
from gradientmail.features.timing.loop_load import LoadListener
from gradientmail.features.timing.step_brake import StepBrake
from gradientmail.features.timing.timer import PeriodTimer
from gradientmail.node.run import ExtendedRun
from gradientmail.node.shared_state import ExtendedSharedState

MOST_DISCARDS = 3
"""After this many NaNs in a row, a loop no longer tries to make up for the steps that they cost."""
QUEUED_SECONDS = 0.25
"""While a commit is awaited, a device has at most this much work queued, or ``FEWEST_QUEUED``."""
FEWEST_QUEUED = 2
"""With this many steps queued, the host still prepares one while the device computes another."""
SEED_BITS = 31
"""NumPy's global generator takes 32 bits, and scripts add a rank or an epoch to their seed."""


class ExtendedLearner(Learner):
    """A ``Learner`` with the features that the run's options turn on."""

    def __init__(
        self,
        parameters: Parameters,
        run: ExtendedRun,
        shared_state: ExtendedSharedState,
        *,
        name: str,
        make_buffer: Callable[[Fragment], SnapshotBuffer],
        loader: Loader | None = None,
        poll_interval: float = 0.0,
        now: Callable[[], float] = perf_counter,
        cpu_time: Callable[[], float] = thread_time,
        blocks: bool = True,
    ) -> None:
        """The model must already hold the shared state's anchors.

        With ``blocks=False``, ``step`` never blocks, and the caller waits while ``must_wait``.
        """
        job = shared_state.job
        self._job = job
        self._shared = shared_state
        self._model = parameters
        self._blocks = blocks
        self._queues_steps = type(parameters).finish_steps is not Parameters.finish_steps
        self.seed = secrets.randbits(SEED_BITS)
        self._keeps_seeds = False
        self.elders = Elders(job, name, len(run.fragments))
        self.metrics = MetricSums(parameters)
        self.rates = RateListener(run, job) if run.has_rate_factor else None
        self.model_state = ModelState(parameters, run, job, shared_state.model_state, name, now)
        adapters = RestartedAdapters(
            parameters,
            self.model_state,
            self.elders,
            is_creator=lambda: self._keeps_seeds,
            emit=shared_state.emit,
        )
        self.before_act = [adapters.check]
        """Each is called whenever a step is about to do more than count."""
        load = LoadListener(shared_state.costs, shared_state, now, cpu_time)
        ledger = LedgerListener(job, name)
        hooks = Hooks(
            SnapshotTimer(run.schedule),
            self.metrics.copy,
            loader or Loader(),
            on_snapshot=[load.note_snapshot, self.metrics.note_snapshot, ledger.note_snapshot],
            on_commit=[ledger.note_commit],
            needs_snapshot=[ledger.needs_snapshot],
        )
        if not shared_state.model_state.is_local:
            hooks.on_snapshot.append(self.model_state.note_snapshot)
            hooks.on_repair.append(self.model_state.recover)
            hooks.needs_snapshot.append(self.model_state.needs_snapshot)
        if self.rates is not None:
            hooks.on_snapshot.append(self.rates.note_snapshot)
            hooks.on_commit.append(self.rates.note_commit)
        self.brake = StepBrake(now, shared_state.emit)
        if run.schedule.is_open:
            hooks.on_commit.append(self.brake.note_commit)
        if run.schedule.adaptive or run.schedule.warmup:
            timer = PeriodTimer(run.timing, poll_interval, now)
            hooks.timer = timer
            hooks.on_snapshot.append(timer.note_snapshot)
            hooks.on_commit.append(timer.note_commit)
        super().__init__(
            parameters, run, shared_state, name=name, make_buffer=make_buffer, hooks=hooks, now=now
        )
        self.counts: JobCounts = job.counts
        self.job_end = JobEnd(
            run,
            job,
            self.snapshots,
            shared_state.outage,
            name=name,
            now=now,
            steps_after_stop=run.timing.steps_after_stop(),
            is_uploading=lambda: shared_state.model_state.is_storing,
        )
        hooks.earliest_step = self.job_end.first_step_for

    @override
    def act(self) -> None:
        if not self.counts.tokens:
            raise ValueError("samples was 0 on all ranks; each sample must be counted by one rank")
        with self.using_model():
            for prepare in tuple(self.before_act):  # a copy, since one may remove itself
                prepare()
            super().act()

    # The job's end

    @override
    def take_snapshots(self, step_ended_at: float) -> None:
        """Take none if the job has no work left for this node, which flushes instead."""
        if not self.job_end.will_flush():
            super().take_snapshots(step_ended_at)

    @override
    def wait_if_needed(self) -> None:
        """Also wait while the job has no use for another step, and warn if it has ended."""
        if self._blocks:
            self._wait_while(self.must_wait)
            while (
                self.may_wait and self.brake.is_on and (pause := self.brake.pause(self.counts.step))
            ):
                self.await_news(pause)
        self.job_end.overrun.check(self.counts.step)

    def must_wait(self) -> bool:
        """Whether the next step has to wait: for a commit, or until the job has work for it."""
        return self.job_end.holds_back() or self.is_ahead()

    def _wait_while(self, must_wait: Callable[[], bool]) -> None:
        try:
            while self.may_wait and must_wait():
                self.await_news(self.job_end.delay)
        except BaseException:  # such as Ctrl-C, after which a notebook may train on
            self.job_end.stop_waiting()
            raise

    @override
    def next_act(self, snapshot_at: float) -> Due:
        """Also act when the job may end and, while a commit is awaited, after every few steps.

        Acting waits for the device. Otherwise a loop in JAX would queue dozens of steps meanwhile,
        and the commit could be loaded only after all of them.
        """
        step = min(super().next_act(snapshot_at).step, self.job_end.overrun.warns_at)
        if self._queues_steps and math.isinf(snapshot_at):
            seconds = self.step_time.seconds or math.inf
            queued = max(int(QUEUED_SECONDS / seconds), FEWEST_QUEUED)
            step = min(step, self.counts.step + queued)
        if self.brake.is_on:
            step = min(step, self.counts.step + 1)
        return Due(step, self.job_end.due_tokens())

    # The model's state, which follows its parameters

    @override
    def take_news(self) -> None:
        super().take_news()
        self.model_state.take_news()

    @override
    def settle(self) -> None:
        super().settle()
        self.model_state.settle()

    @override
    def release(self) -> None:
        super().release()
        if not self.is_using_model:
            self.model_state.release()

    # For the session

    def keep_seeds(self, seed: int) -> None:
        """Use this ``seed``, and leave the script's own random generators alone."""
        self.seed = seed
        self._keeps_seeds = True

    def note_rate_applied(self, *, is_applied: bool) -> None:
        """Note whether the training loop multiplies its learning rate by ``rate_factor``."""
        if self.rates is not None:
            self.rates.factor.is_applied = is_applied

    def await_end(self) -> bool:
        """Wait until the run holds all steps of a loop that has ended. Return if it lacks others.

        The loop must then go on, since a node has died with some steps, or a NaN has spoiled them.
        """
        job_end = self.job_end
        job_end.note_own_end()
        with self.using_model():
            self._model.finish_steps()
            self._wait_while(partial(job_end.holds_back, is_done=True))
            self.schedule_publish()
        has_length = self._job.length.total is not None
        is_futile = job_end.patience.is_used_up or self.counts.futile_discards >= MOST_DISCARDS
        return has_length and not (is_futile or self._job.is_stopping())

    def run_state(self) -> RunState:
        """Return the current state of the run, as the training loop sees it."""
        shared_state = self._shared
        rates = self.rates
        return RunState(
            rounds_seen=shared_state.rounds_seen,
            live=max(shared_state.live, 1),
            stop_reason=self._job.stop_reason(),
            samples_seen=self._job.length.committed,
            signal=shared_state.signal,
            progress=self._job.progress(),
            seed=self.seed,
            rate_factor=rates.factor.at(self.counts.step) if rates else 1.0,
            loops=self._job.loops,
            momentum_power=rates.factor.momentum_power if rates else 1.0,
            keeps_seeds=self._keeps_seeds,
            scale=self._job.length.ledger.scale,
            is_newcomer=not self._keeps_seeds and bool(self.elders.present()),
        )

    def resume(self, step: int, published_at: int, rows: Sequence[SavedCounts]) -> None:
        """Resume from a checkpoint, before the first step. ``rows`` is for ``JobCounts.resume``.

        Rounds in flight are forgotten: their snapshots may never have been uploaded. The learner
        publishes the first uncommitted round next. If the mailbox already holds its snapshot for
        that round, the stored snapshot is used.
        """
        self.snapshots.published_at = published_at
        self._shared.news = True  # so that the first step acts
        self.counts.resume(step, rows)
        self._job.length.resume()

    def discard_steps(self) -> None:
        """Replace the model's weights by the last commits, and forget the steps that they lack."""
        self.settle()
        self.counts.discard(range(len(self.counts.fragments)))

    def publish_ahead(self) -> None:
        """Flush without leaving, since no more steps may follow. Repeat it as commits arrive."""
        snapshots = self.snapshots
        with self.using_model(), self._shared.copying():
            try:
                snapshots.is_flushing = True
                self.take_news()
                while snapshots.can_take(len(self.counts.fragments)):
                    snapshots.take(final=False)
            finally:
                snapshots.is_flushing = False
            self.schedule_publish()

    # For a node of several ranks, which calls ``act`` when they are in sync

    def needs_model(self) -> bool:
        """Whether ``act`` has work to do.

        If news merely moves the step at which the next round is due, this method handles it itself.
        """
        shared_state = self._shared
        if shared_state.news:
            self.clear_news()
            has_work = (
                shared_state.arrivals or shared_state.repairs or shared_state.failure is not None
            )
            if has_work or self.model_state.has_news():
                shared_state.news = True
                return True
            self.job_end.overrun.check(self.counts.step)
            self.schedule_publish()
        due = self.acts_at
        is_due = self.counts.step >= due.step or self.counts.tokens >= due.tokens
        return is_due or self.job_end.is_closed()

    def add_samples(self, samples: int) -> None:
        """Add the samples that other ranks had in the steps counted so far."""
        self.counts.tokens += samples

    def steps_to_count(self) -> float:
        """The steps until ``act`` is next due, at least 1. News can make it due earlier."""
        return max(self.acts_at.step - self.counts.step, 1)
