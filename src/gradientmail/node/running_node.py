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

from gradientmail.events import (
    Callback,
    Closing,
    ClosingWaits,
    EndNotStored,
    GaveUp,
    TaskFailed,
)
from gradientmail.node.learner.checkpoint import Checkpoint
from gradientmail.node.learner.flush import Flush
from gradientmail.node.learner.learner import Learner
from gradientmail.node.learner.shared_state import SharedState
from gradientmail.node.outcome import NEARLY_ALL, Holdings, Outcome, outcome_of
from gradientmail.node.syncer.run_discovery import report_pauses
from gradientmail.node.syncer.syncer import TrainingSyncer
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
        self.flush = Flush(learner, syncer.context.run, shared_state)
        self.stops_early = False
        """Set before ``finish`` if the trainer stops early, before the run's end."""
        self.ends_job = False
        """Set before ``finish`` if the loop has made all its steps, so that the run may end."""
        self.awaits_others = False
        """If set, ``finish`` waits for the other nodes, and ends a run that they nearly finish."""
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
        began = self._executors.clock.now()
        while not task.done():
            if self._executors.clock.now() - began > self.limited(self.shared_state.max_wait):
                self.shared_state.emit(EndNotStored())
                return
            await call(asyncio.wait([task], timeout=0.2), None)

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

    def holdings(self) -> Holdings:
        """Return how much of the training the commits hold now, and how much only the model."""
        shared_state = self.shared_state
        length = shared_state.length
        run = self.syncer.context.run
        steps, samples = shared_state.counts.mean_unmerged()
        paced_interval = self.learner.snapshots.gap() * len(run.fragments)
        return Holdings(
            total=length.total,
            committed=length.committed,
            counted=length.counted(shared_state.counts.tokens),
            local_samples=samples,
            local_steps=steps,
            interval=max(run.algorithm.sync_every, paced_interval),
            made_steps=max(shared_state.counts.made()),
            discarded_steps=shared_state.counts.discarded,
            has_had_fault=shared_state.has_had_fault,
            is_run_lost=self.syncer.connection.identity.is_lost,
            is_over=self._holds_result(),
            is_asked_to_stop=self.learner.run_state().is_interrupted,
        )

    def _holds_result(self) -> bool:
        """Whether the model has loaded a commit that finishes the run."""
        poller = self.syncer.poller
        holds_last = poller.ending.is_over and self.learner.rounds_seen + 1 >= poller.next_round
        return holds_last or self.shared_state.length.has_all_samples

    async def finish(
        self, wait: Callable[[float], Awaitable[object]], warn: Callback
    ) -> tuple[int, ...]:
        """Finish the last rounds, and set ``outcome``. Return the rounds that timed out.

        The model then holds the newest commits, unless its own weights are far ahead of them.
        ``wait(seconds)`` must return when the shared state has news, or after that time.
        """
        shared_state = self.shared_state
        failed = None
        if outcome_of(self.holdings()) is Outcome.STRANDED:
            shared_state.needs_all_steps = True  # also in a run without ``flush_on_close``
        gave_up = await self._finish_rounds(wait)
        if gave_up:
            shared_state.has_had_fault = True
            warn(gave_up)
        if not gave_up or shared_state.unreadable >= 0:
            failed = await self._load_newest(warn)
        may_wait = not (gave_up or failed or self.learner.signal or shared_state.is_out)
        if may_wait and self._prepare_end():
            await self._await_last_round(warn)
            failed = await self._load_newest(warn)
        await self._look_for_lost_run()
        self.outcome = self.outcome_without_nan()
        if not self.outcome.keeps_weights:
            self.learner.settle()
        if failed is not None:
            raise failed
        return gave_up.rounds if gave_up else ()

    def outcome_without_nan(self) -> Outcome:
        """Return the outcome now. If the model's own weights are not finite, discard them first."""
        if outcome_of(self.holdings()).keeps_weights and self.checkpoint.parameters.not_finite():
            self.learner.discard_steps()
        return outcome_of(self.holdings())

    def _prepare_end(self) -> bool:
        """Decide whether this node ends the run. Returns whether it must wait for the last round.

        After a fault, the node's own count says little. It then ends only a run that is nearly
        complete once the other nodes have left.
        """
        length = self.shared_state.length
        holdings = self.holdings()
        if holdings.has_had_fault and holdings.is_at_end and not self.stops_early:
            self.awaits_others |= not self.shared_state.is_stopping()
        elif self.ends_job and not self.shared_state.is_stopping():
            length.is_cut_short = True
        is_due = length.is_reached or self.syncer.poller.ending.is_due
        return is_due or self.stops_early or self.awaits_others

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
            failed = await self._executors.call(self.syncer.fetcher.bring_newest(), max_wait)
        except TimeoutError:
            error = f"they did not arrive within {max_wait:g} s"
            warn(TaskFailed(task="fetch", error=error, repeated=False))
        self.learner.take_news()
        return failed

    async def _await_last_round(self, warn: Callback) -> None:
        """Wait until the run is over, unless commits stop arriving or a signal is received."""
        learner = self.learner
        call = self._executors.call
        now = self._executors.clock.now
        ends_run = self.shared_state.length.is_cut_short
        starting = inline(
            self.syncer.see_run_out,
            stops_early=self.stops_early,
            ends_run=ends_run,
            ends_run_at=NEARLY_ALL if self.awaits_others else None,
        )
        task = await call(starting, None)
        seen = learner.rounds_seen
        last_commit_at = now()
        while not (task.done() or learner.signal):
            if now() - last_commit_at > self.shared_state.max_wait:
                error = f"the run's end was not confirmed within {self.shared_state.max_wait:g} s"
                warn(TaskFailed(task="end", error=error, repeated=False))
                return
            await call(asyncio.wait([task], timeout=0.2), None)
            learner.take_news()
            if learner.rounds_seen != seen:
                seen = learner.rounds_seen
                last_commit_at = now()

    async def _finish_rounds(self, wait: Callable[[float], Awaitable[object]]) -> GaveUp | None:
        learner = self.learner
        shared_state = self.shared_state
        now = self._executors.clock.now
        self.flush.begin_to_leave()
        last_commit_at = now()
        seen = learner.rounds_seen
        has_warned = False
        began = last_commit_at
        report_times = itertools.accumulate(report_pauses())
        report_at = next(report_times)
        while rounds := self.flush.publish_last():
            seconds = now() - began
            if seconds >= report_at:
                report_at = next(later for later in report_times if later > seconds)
                shared_state.emit(Closing(rounds_left=self.flush.rounds_left(), seconds=seconds))
            if learner.signal:
                self._signalled_at = min(self._signalled_at, now())
            limit, _ = self._seconds_after_signal()
            if now() > self._signalled_at + limit:
                return GaveUp(rounds=rounds, waited_seconds=limit, signalled=True)
            if learner.rounds_seen != seen:
                last_commit_at = now()
                seen = learner.rounds_seen
            waited = now() - last_commit_at
            max_wait = shared_state.max_wait
            unreadable = rounds[0] <= shared_state.unreadable
            if waited > max_wait:
                return GaveUp(rounds=rounds, waited_seconds=max_wait, unreadable=unreadable)
            if waited > WARN_SHARE * max_wait and not has_warned:
                has_warned = True
                event = ClosingWaits(rounds=rounds, at_most_seconds=max_wait, unreadable=unreadable)
                shared_state.emit(event)
            await wait(0.05 if learner.signal else 0.5)
            learner.take_news()
        return None
