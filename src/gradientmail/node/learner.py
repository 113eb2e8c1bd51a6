"""The learner with all features, and the run's state as a training loop sees it."""

import math
import secrets
from collections.abc import Callable, Sequence
from functools import partial
from time import perf_counter, thread_time
from typing import override

from gradientmail.backend.base import Parameters
from gradientmail.core.learner import learner as core
from gradientmail.core.learner.hooks import Hooks, LearnerListener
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
from gradientmail.features.timing.timer import PeriodTimer
from gradientmail.node.run import ExtendedRun
from gradientmail.node.shared_state import SharedState

MOST_DISCARDS = 3
"""After this many NaNs in a row, a loop no longer tries to make up for the steps that they cost."""
QUEUED_SECONDS = 0.25
"""While a commit is awaited, a device has at most this much work queued, or ``FEWEST_QUEUED``."""
FEWEST_QUEUED = 2
"""With this many steps queued, the host still prepares one while the device computes another."""
SEED_BITS = 31
"""NumPy's global generator takes 32 bits, and scripts add a rank or an epoch to their seed."""


class Learner(core.Learner):
    """The half of a node that runs inside ``step``. This class plugs the features into it."""

    def __init__(
        self,
        parameters: Parameters,
        run: ExtendedRun,
        shared_state: SharedState,
        *,
        name: str,
        make_buffer: Callable[[Fragment], SnapshotBuffer],
        loader: Loader | None = None,
        poll_interval: float = 0.0,
        now: Callable[[], float] = perf_counter,
        cpu_time: Callable[[], float] = thread_time,
        blocks: bool = True,
    ) -> None:
        """The model must already hold the shared state's anchors."""
        job = shared_state.job
        self._job = job
        self._queues_steps = type(parameters).finish_steps is not Parameters.finish_steps
        self.seed = secrets.randbits(SEED_BITS)
        self._keeps_seeds = False
        self.elders = Elders(job, name, len(run.fragments))
        self.metrics = MetricSums(parameters)
        self.rates = RateListener(run, job)
        self.model_state = ModelState(parameters, run, job, shared_state.model_state, name, now)
        listeners: list[LearnerListener] = [
            LoadListener(shared_state.costs, shared_state, now, cpu_time),
            self.metrics,
            RestartedAdapters(
                parameters,
                self.model_state,
                self.elders,
                is_creator=lambda: self._keeps_seeds,
                emit=shared_state.emit,
            ),
            self.model_state,
            LedgerListener(job, name),
            self.rates,
        ]
        timer = PeriodTimer(run.timing, poll_interval, now)
        hooks = Hooks(timer, self.metrics.copy, loader or Loader(), listeners=listeners)
        super().__init__(
            parameters,
            run,
            shared_state,
            name=name,
            make_buffer=make_buffer,
            hooks=hooks,
            now=now,
            blocks=blocks,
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
        hooks.gate = self.job_end

    @override
    def schedule_publish(self) -> None:
        """While a commit is awaited, also act after every few steps.

        Acting waits for the device. Otherwise a loop in JAX would queue dozens of steps meanwhile,
        and the commit could be loaded only after all of them.
        """
        super().schedule_publish()
        if self._queues_steps and math.isinf(self.snapshots.due_at()):
            seconds = self.step_time.seconds or math.inf
            queued = max(int(QUEUED_SECONDS / seconds), FEWEST_QUEUED)
            self._act_at = min(self._act_at, self.counts.step + queued)

    def keep_seeds(self, seed: int) -> None:
        """Use this ``seed``, and leave the script's own random generators alone."""
        self.seed = seed
        self._keeps_seeds = True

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
        has_length = self._job.length.total is not None
        is_futile = job_end.patience.is_used_up or self.counts.futile_discards >= MOST_DISCARDS
        return has_length and not (is_futile or self._job.is_stopping())

    def run_state(self) -> RunState:
        """Return the current state of the run, as the training loop sees it."""
        shared_state = self._shared_state
        return RunState(
            rounds_seen=shared_state.rounds_seen,
            live=max(shared_state.live, 1),
            stop_reason=self._job.stop_reason(),
            samples_seen=self._job.length.committed,
            signal=shared_state.signal,
            progress=self._job.progress(),
            seed=self.seed,
            rate_factor=self.rates.factor.at(self.counts.step),
            loops=self._job.loops,
            momentum_power=self.rates.factor.momentum_power,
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
        self._act_at = 0
        self.counts.resume(step, rows)
        self._job.length.resume()

    def discard_steps(self) -> None:
        """Replace the model's weights by the last commits, and forget the steps that they lack."""
        self.settle()
        self.counts.discard(range(len(self.counts.fragments)))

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

    # For a node of several ranks, which calls ``act`` when they are in sync

    def needs_model(self) -> bool:
        """Whether ``act`` has work to do.

        If news merely moves the step at which the next round is due, this method handles it itself.
        """
        shared_state = self._shared_state
        if shared_state.news:
            self._take_notice()
            has_work = (
                shared_state.arrivals or shared_state.repairs or shared_state.failure is not None
            )
            if has_work or any(listener.has_news() for listener in self.hooks.listeners):
                shared_state.news = True
                return True
            self.hooks.gate.check()
            self.schedule_publish()
        is_gated = self.counts.tokens >= self._act_at_tokens or self.hooks.gate.is_closed()
        return self.counts.step >= self._act_at or is_gated

    def add_samples(self, samples: int) -> None:
        """Add the samples that other ranks had in the steps counted so far."""
        self.counts.tokens += samples

    def steps_to_count(self) -> float:
        """The steps until ``act`` is next due, at least 1. News can make it due earlier."""
        return max(self._act_at - self.counts.step, 1)
