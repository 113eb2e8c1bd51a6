"""How a node with all features ends its part of a job, and judges whether the run holds it."""

import asyncio
import math

from gradientmail.core.running_node import Executors, Pause, RunningNode
from gradientmail.core.syncer.syncer import TrainingSyncer
from gradientmail.events import (
    Callback,
    EndNotStored,
    GaveUp,
    TaskFailed,
)
from gradientmail.features.job.last_round import request_end, see_run_out
from gradientmail.features.job.outcome import Holdings, Outcome, outcome_of
from gradientmail.features.job.stop_reasons import StopReason
from gradientmail.features.metrics.evaluation_writer import EvaluationWriter
from gradientmail.node.checkpoint import Checkpoint
from gradientmail.node.learner import ExtendedLearner
from gradientmail.node.shared_state import ExtendedSharedState
from gradientmail.utils.clock import inline

AFTER_SIGNAL_SECONDS = 20.0
"""After a signal, ``close`` waits this long for its rounds, unless there is a ``stop_timeout``."""
AFTER_SIGNAL_CALL_SECONDS = 2.0
"""It then waits this long for the newest commits, and again for the deletion of the lease."""


class JobNode:
    """A node that has joined a run. It closes by the core's steps, and judges its job's result."""

    def __init__(
        self,
        syncer: TrainingSyncer,
        learner: ExtendedLearner,
        shared_state: ExtendedSharedState,
        executors: Executors,
        checkpoint: Checkpoint,
        evaluations: EvaluationWriter,
    ) -> None:
        self.syncer = syncer
        self.learner = learner
        self.shared_state = shared_state
        self._executors = executors
        self._steps = RunningNode(syncer, learner, shared_state, executors)
        self.job = shared_state.job
        self.run = checkpoint.run
        self.checkpoint = checkpoint
        self.evaluations = evaluations
        self._patience = learner.job_end.patience
        self._reason = StopReason.PROGRAM
        """Why the node closes."""
        self._has_moved_unseen = False
        self._signalled_at = math.inf
        self.outcome = Outcome.MERGED
        """How the job has ended, once ``finish`` has returned."""

    async def end_run(self) -> None:
        """Request the run's end, and wait until that is stored. After a long outage, only warn."""
        call = self._executors.call
        self.job.length.is_cut_short = True
        task = await call(inline(request_end, self.syncer), None)
        self._patience.begin(anew=True)
        while not task.done():
            if self._patience.waited > self.limited(self.shared_state.max_wait):
                self.shared_state.emit(EndNotStored())
                return
            await call(asyncio.wait([task], timeout=0.2), None)
            self._patience.tick()

    def holdings(self, reason: StopReason = StopReason.PROGRAM) -> Holdings:
        """Return how much of the training the commits hold now, and how much only the model."""
        length = self.job.length
        run = self.run
        # The steps of a node that was taken out are not wanted.
        steps, samples = (0, 0) if self.job.is_out else self.job.counts.mean_unmerged()
        paced_interval = self.learner.snapshots.gap() * len(run.fragments)
        return Holdings(
            total=length.total,
            committed=length.ledger.samples,
            local_samples=samples,
            local_steps=steps,
            interval=max(run.algorithm.sync_every, paced_interval),
            made_steps=max(self.job.counts.made()),
            discarded_steps=self.job.counts.discarded,
            is_at_end=reason is StopReason.DONE
            and length.total is not None
            and not length.is_cut_short,
            is_finished=self._holds_result(),
            lacks_state=self.learner.model_state.is_lacking(is_finished=self._holds_result()),
            is_run_lost=self.syncer.connection.identity.is_lost,
            is_asked_to_stop=self.learner.run_state().is_interrupted,
        )

    def _holds_result(self) -> bool:
        """Whether the model has loaded the commits that finish the run."""
        shared_state = self.shared_state
        is_sealed = shared_state.stands_by and not self.job.is_out
        newest = self.job.records[-1].round if self.job.records else -1
        holds_last = is_sealed and self.learner.rounds_seen >= newest
        return holds_last or self.job.length.ledger.is_finished

    async def finish(self, reason: StopReason, wait: Pause, warn: Callback) -> tuple[int, ...]:
        """End this node's part of the job, and set ``outcome``. Return the rounds that timed out.

        ``reason`` is why the script closes: ``DONE``, ``EARLY`` or ``PROGRAM``. The model then
        holds the newest commits, unless they lack its training.
        """
        self.shared_state.requests.is_training = False
        # A trainer that repeats an early stop leaves its one step uncounted, to discard it.
        may_be_unseen = reason is not StopReason.EARLY and not self._holds_result()
        self._has_moved_unseen = may_be_unseen and self.checkpoint.has_moved_unseen()
        self._reason = self._with_own_count(reason)
        self.learner.model_state.look_again()
        self._patience.begin(anew=not self.shared_state.outage.is_on)
        gave_up = await self._steps.finish_rounds(
            self.learner.job_end.flush,
            self._patience,
            wait,
            needs_flush=self._needs_flush,
            is_excused=self.learner.job_end.is_excused,
            passed_limit=self._passed_limit,
        )
        if gave_up:
            warn(gave_up)
        failed = await self._load_result(gave_up, warn)
        self.outcome = self.outcome_without_nan(
            self._reason, has_moved_unseen=self._has_moved_unseen
        )
        self.learner.model_state.keeps_own = self.holdings().lacks_state
        if not self.outcome.keeps_weights:  # only commits that hold its training replace a model
            self.learner.settle()
        if failed is not None:
            raise failed
        return gave_up.rounds if gave_up else ()

    async def _load_result(self, gave_up: GaveUp | None, warn: Callback) -> Exception | None:
        """Load the newest commits. If the run ends now, agree on its last round, and load that."""
        job = self.job
        reason = self._reason
        failed = None if self._has_moved_unseen else await self._load_newest(warn, gave_up)
        if reason is StopReason.DONE and job.length.total is None:
            job.length.is_cut_short |= not (gave_up or job.is_stopping())
        may_wait = not (
            gave_up or failed or self.learner.signal or job.is_out or self._has_moved_unseen
        )
        if may_wait and (
            job.length.is_reached or job.is_ending or reason is not StopReason.PROGRAM
        ):
            await self._await_last_round(reason, warn)
            failed = await self._load_newest(warn)
        return failed

    async def _load_newest(self, warn: Callback, gave_up: GaveUp | None = None) -> Exception | None:
        max_wait = self.limited(self.shared_state.max_wait)
        return await self._steps.load_newest(max_wait, warn, gave_up)

    def _with_own_count(self, reason: StopReason) -> StopReason:
        """Return ``DONE`` also for a script that states no plan, but has made the job's steps."""
        length = self.job.length
        job_end = self.learner.job_end
        has_counted_all = length.total is not None and length.alone >= length.total
        if reason is StopReason.PROGRAM and (has_counted_all or job_end.is_closed()):
            reason = StopReason.DONE
        if reason is StopReason.DONE:
            job_end.note_own_end()
        is_interrupted = self.learner.run_state().is_interrupted
        return StopReason.PROGRAM if reason is StopReason.DONE and is_interrupted else reason

    def outcome_without_nan(
        self, reason: StopReason = StopReason.PROGRAM, *, has_moved_unseen: bool = False
    ) -> Outcome:
        """Return the outcome now. If the model's own weights are not finite, discard them first."""
        outcome = outcome_of(self.holdings(reason)._replace(has_moved_unseen=has_moved_unseen))
        if outcome.keeps_weights and self.checkpoint.parameters.not_finite():
            self.learner.discard_steps()
            return outcome_of(self.holdings(reason))
        return outcome

    async def _await_last_round(self, reason: StopReason, warn: Callback) -> None:
        """Wait until the run is over, unless commits stop arriving or a signal is received."""
        shared_state = self.shared_state
        call = self._executors.call
        ends_run = self.job.length.is_cut_short
        task = await call(inline(see_run_out, self.syncer, reason, ends_run=ends_run), None)
        self._patience.begin(anew=True)
        while not (task.done() or self.learner.signal):
            if self._patience.is_used_up:
                error = f"the run's end was not confirmed within {shared_state.max_wait:g} s"
                warn(TaskFailed(task="end", error=error, repeated=False))
                return
            await call(asyncio.wait([task], timeout=0.2), None)
            self.learner.take_news()
            has_others = bool(self.job.present - {self.learner.name})
            self._patience.tick(
                is_excused=has_others and not (self.job.is_ending or shared_state.outage.is_on)
            )

    def _needs_flush(self) -> bool:
        """Whether the node's last steps must reach the run. Without a flush, they are dropped."""
        snapshots = self.learner.snapshots
        is_outsider = self.learner.job_end.came_late or self.job.is_unadmitted
        if is_outsider and snapshots.highest_round < 0:
            return False
        ledger = self.job.length.ledger
        if ledger.goals and ledger.is_finished:  # they are repeats
            return False
        return bool(
            self.run.algorithm.flush_on_close
            or self.learner.signal
            or self.job.needs_all_steps
            or self._reason is StopReason.DONE
            or outcome_of(self.holdings()) is Outcome.STRANDED
        )

    # After a signal

    def note_stop_signal(self, signal: int) -> None:
        """Record a ``stop_on`` signal. The first one starts the ``stop_timeout``."""
        if self.syncer.settings.stop_timeout:
            self._signalled_at = min(self._signalled_at, self._executors.clock.now())
        self.learner.note_stop_signal(signal)

    def _seconds_after_signal(self) -> tuple[float, float]:
        """After a signal, the time for the rounds, and for each of the two calls that follow."""
        stop_timeout = self.syncer.settings.stop_timeout
        if stop_timeout is None:
            return AFTER_SIGNAL_SECONDS, AFTER_SIGNAL_CALL_SECONDS
        # Two calls, and half of one to spare, take a fifth of the timeout at most.
        for_call = min(AFTER_SIGNAL_CALL_SECONDS, 0.08 * stop_timeout)
        return stop_timeout - 2.5 * for_call, for_call

    def limited(self, seconds: float) -> float:
        """Return the timeout for a call while leaving: ``seconds``, or less after a signal."""
        _, for_call = self._seconds_after_signal()
        return min(seconds, for_call) if self.learner.signal else seconds

    def _passed_limit(self) -> float | None:
        """Return the time for the rounds after a signal, once it is over."""
        now = self._executors.clock.now()
        if self.learner.signal:
            self._signalled_at = min(self._signalled_at, now)
        limit, _ = self._seconds_after_signal()
        return limit if now > self._signalled_at + limit else None
