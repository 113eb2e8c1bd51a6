"""A running node, and how it finishes its last rounds. Shared by sessions and the simulator.

The coroutines here await only ``Executors.call`` and the ``wait`` argument of ``finish``. In a
session both block, so the training thread needs no event loop.
"""

import asyncio
import itertools
import math
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from random import Random
from typing import Any, cast

from gradientmail.core.learner.learner import Learner
from gradientmail.core.learner.shared_state import SharedState
from gradientmail.core.syncer.run_discovery import report_pauses
from gradientmail.core.syncer.syncer import TrainingSyncer
from gradientmail.events import (
    Callback,
    Closing,
    ClosingWaits,
    EndNotStored,
    GaveUp,
    TaskFailed,
)
from gradientmail.features.job.outcome import Holdings, Outcome, outcome_of
from gradientmail.node.checkpoint import Checkpoint
from gradientmail.node.states import StopReason
from gradientmail.utils.clock import Clock, MonotonicClock, Offload, inline

AFTER_SIGNAL_SECONDS = 20.0
"""After a signal, ``close`` waits this long for its rounds, unless there is a ``stop_timeout``."""
AFTER_SIGNAL_CALL_SECONDS = 2.0
"""It then waits this long for the newest commits, and again for the deletion of the lease."""
WARN_SHARE = 0.2
"""``close`` warns once it has spent this fraction of its timeout waiting for a commit."""
THREADED = cast("Offload", asyncio.to_thread)


@dataclass(frozen=True, slots=True)
class Executors:
    """A node's clock, its random numbers, and the places where it runs coroutines and tensor work.

    The defaults use the caller's event loop and real time. The simulator passes virtual time.
    """

    clock: Clock = field(default_factory=MonotonicClock)
    random: Random = field(default_factory=Random)
    offload: Offload = THREADED
    hashing: Offload = THREADED
    call: Callable[[Coroutine[Any, Any, Any], float | None], Awaitable[Any]] = asyncio.wait_for
    """Runs a coroutine on the node's event loop, with a timeout in seconds."""
    has_disk: bool = True


class RunningNode:
    """A node that has joined a run: its learner and its syncer, as ``Joiner.join`` returns them.

    It also does what takes both halves: requesting the run's end, and finishing the last rounds.
    """

    def __init__(
        self,
        syncer: TrainingSyncer,
        learner: Learner,
        shared_state: SharedState,
        checkpoint: Checkpoint,
        executors: Executors,
    ) -> None:
        self.syncer = syncer
        self.learner = learner
        self.shared_state = shared_state
        self.checkpoint = checkpoint
        self._flush = learner.job_end.flush
        self._patience = learner.job_end.patience
        self.outcome = Outcome.MERGED
        """How the job has ended, once ``finish`` has returned."""
        self._executors = executors
        self._signalled_at = math.inf

    def note_stop_signal(self, signal: int) -> None:
        """Record a ``stop_on`` signal. The first one starts the ``stop_timeout``."""
        if self.syncer.settings.stop_timeout:
            self._signalled_at = min(self._signalled_at, self._executors.clock.now())
        self.learner.note_stop_signal(signal)

    async def end_run(self) -> None:
        """Request the run's end, and wait until that is stored. After a long outage, only warn."""
        call = self._executors.call
        self.shared_state.length.is_cut_short = True
        task = await call(inline(self.syncer.end_run), None)
        self._patience.begin(anew=True)
        while not task.done():
            if self._patience.waited > self.limited(self.shared_state.max_wait):
                self.shared_state.emit(EndNotStored())
                return
            await call(asyncio.wait([task], timeout=0.2), None)
            self._patience.tick()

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

    def holdings(self, reason: StopReason = StopReason.PROGRAM) -> Holdings:
        """Return how much of the training the commits hold now, and how much only the model."""
        shared_state = self.shared_state
        length = shared_state.length
        run = self.syncer.context.run
        # The steps of a node that was taken out are not wanted.
        steps, samples = (0, 0) if shared_state.is_out else shared_state.counts.mean_unmerged()
        paced_interval = self.learner.snapshots.gap() * len(run.fragments)
        return Holdings(
            total=length.total,
            committed=length.ledger.samples,
            local_samples=samples,
            local_steps=steps,
            interval=max(run.algorithm.sync_every, paced_interval),
            made_steps=max(shared_state.counts.made()),
            discarded_steps=shared_state.counts.discarded,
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
        is_sealed = shared_state.stands_by and not shared_state.is_out
        newest = shared_state.records[-1].round if shared_state.records else -1
        holds_last = is_sealed and self.learner.rounds_seen >= newest
        return holds_last or shared_state.length.ledger.is_finished

    async def finish(
        self, reason: StopReason, wait: Callable[[float], Awaitable[object]], warn: Callback
    ) -> tuple[int, ...]:
        """End this node's part of the job, and set ``outcome``. Return the rounds that timed out.

        ``reason`` is why the script closes: ``DONE``, ``EARLY`` or ``PROGRAM``. The model then
        holds the newest commits, unless they lack its training. ``wait(seconds)`` must return when
        the shared state has news, or after that time.
        """
        shared_state = self.shared_state
        # A trainer that repeats an early stop leaves its one step uncounted, to discard it.
        may_be_unseen = reason is not StopReason.EARLY and not self._holds_result()
        has_moved_unseen = may_be_unseen and self.checkpoint.has_moved_unseen()
        reason = self._with_own_count(reason)

        # 1. Upload what the run lacks, and wait for this node's rounds.
        gave_up = await self._finish_rounds(reason, wait)
        if gave_up:
            warn(gave_up)

        # 2. Load the newest commits.
        failed = None
        if not has_moved_unseen and (not gave_up or shared_state.unreadable >= 0):
            failed = await self._load_newest(warn)

        # 3. If the run ends now, agree with the other nodes on its last round, and load that.
        if reason is StopReason.DONE and shared_state.length.total is None:
            shared_state.length.is_cut_short |= not (gave_up or shared_state.is_stopping())
        may_wait = not (gave_up or failed or self.learner.signal or shared_state.is_out)
        is_due = shared_state.length.is_reached or shared_state.is_ending
        if may_wait and not has_moved_unseen and (is_due or reason is not StopReason.PROGRAM):
            await self._await_last_round(reason, warn)
            failed = await self._load_newest(warn)

        # 4. Judge by the ledger. Only commits that hold the model's training may replace it.
        await self._look_for_lost_run()
        self.outcome = self.outcome_without_nan(reason, has_moved_unseen=has_moved_unseen)
        self.learner.model_state.keeps_own = self.holdings().lacks_state
        if not self.outcome.keeps_weights:
            self.learner.settle()
        if failed is not None:
            raise failed
        return gave_up.rounds if gave_up else ()

    def _with_own_count(self, reason: StopReason) -> StopReason:
        """Return ``DONE`` also for a script that states no plan, but has made the job's steps."""
        length = self.shared_state.length
        job_end = self.learner.job_end
        has_counted_all = length.total is not None and length.alone >= length.total
        if reason is StopReason.PROGRAM and (has_counted_all or job_end.is_reached):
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

    async def _look_for_lost_run(self) -> None:
        """Check again for a manifest that was missing, since the user may have restored it."""
        identity = self.syncer.connection.identity
        if identity.is_lost:
            with suppress(Exception):
                await self._executors.call(identity.confirm(), AFTER_SIGNAL_CALL_SECONDS)

    async def _load_newest(self, warn: Callback) -> Exception | None:
        """Write the newest commits into the model. Return the error of one that is unreadable."""
        failed = None
        max_wait = self.limited(self.shared_state.max_wait)
        try:
            failed = await self._executors.call(self.syncer.bring_newest(), max_wait)
        except TimeoutError:
            error = f"they did not arrive within {max_wait:g} s"
            warn(TaskFailed(task="fetch", error=error, repeated=False))
        self.learner.take_news()
        return failed

    async def _await_last_round(self, reason: StopReason, warn: Callback) -> None:
        """Wait until the run is over, unless commits stop arriving or a signal is received."""
        shared_state = self.shared_state
        call = self._executors.call
        ends_run = shared_state.length.is_cut_short
        task = await call(inline(self.syncer.see_run_out, reason, ends_run=ends_run), None)
        self._patience.begin(anew=True)
        while not (task.done() or self.learner.signal):
            if self._patience.is_used_up:
                error = f"the run's end was not confirmed within {shared_state.max_wait:g} s"
                warn(TaskFailed(task="end", error=error, repeated=False))
                return
            await call(asyncio.wait([task], timeout=0.2), None)
            self.learner.take_news()
            has_others = bool(shared_state.present - {self.learner.name})
            self._patience.tick(is_excused=has_others and not shared_state.is_ending)

    def _needs_flush(self, reason: StopReason) -> bool:
        """Whether the node's last steps must reach the run. Without a flush, they are dropped."""
        shared_state = self.shared_state
        snapshots = self.learner.snapshots
        if snapshots.came_late and snapshots.highest_round < 0:
            return False
        ledger = shared_state.length.ledger
        if ledger.goals and ledger.is_finished:  # they are repeats
            return False
        return bool(
            self.syncer.context.run.algorithm.flush_on_close
            or shared_state.signal
            or shared_state.needs_all_steps
            or reason is StopReason.DONE
            or outcome_of(self.holdings()) is Outcome.STRANDED
        )

    async def _finish_rounds(
        self, reason: StopReason, wait: Callable[[float], Awaitable[object]]
    ) -> GaveUp | None:
        learner = self.learner
        shared_state = self.shared_state
        patience = self._patience
        now = self._executors.clock.now
        shared_state.is_copying = False  # a signal handler may have interrupted a step
        learner.snapshots.post()
        learner.model_state.look_again()
        patience.begin(anew=not shared_state.is_in_outage)
        has_warned = False
        began = now()
        report_times = itertools.accumulate(report_pauses())
        report_at = next(report_times)
        while True:
            if not self._flush.is_on and self._needs_flush(reason):
                self._flush.begin()
                learner.take_news()  # otherwise final snapshots might go to closed rounds
            rounds = self._flush.publish()
            if not rounds:
                return None
            seconds = now() - began
            if seconds >= report_at:
                report_at = next(later for later in report_times if later > seconds)
                shared_state.emit(Closing(rounds_left=self._flush.rounds_left(), seconds=seconds))
            if learner.signal:
                self._signalled_at = min(self._signalled_at, now())
            limit, _ = self._seconds_after_signal()
            if now() > self._signalled_at + limit:
                return GaveUp(rounds=rounds, waited_seconds=limit, signalled=True)
            max_wait = shared_state.max_wait
            unreadable = rounds[0] <= shared_state.unreadable
            if patience.is_used_up:
                return GaveUp(rounds=rounds, waited_seconds=max_wait, unreadable=unreadable)
            if patience.waited > WARN_SHARE * max_wait and not has_warned:
                has_warned = True
                event = ClosingWaits(rounds=rounds, at_most_seconds=max_wait, unreadable=unreadable)
                shared_state.emit(event)
            await wait(0.05 if learner.signal else 0.5)
            patience.tick(is_excused=learner.job_end.is_excused())
            learner.take_news()
