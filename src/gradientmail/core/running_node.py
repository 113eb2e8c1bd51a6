"""A running node, and how it finishes its last rounds.

The coroutines here await only ``Executors.call`` and the ``wait`` argument of ``close``. In a
session both block, so the training thread needs no event loop.
"""

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, field
from random import Random
from typing import Any, cast

from gradientmail.core.learner.flush import Flush
from gradientmail.core.learner.learner import Learner
from gradientmail.core.learner.patience import Patience
from gradientmail.core.learner.shared_state import SharedState
from gradientmail.core.syncer.run_discovery import report_pauses
from gradientmail.core.syncer.syncer import TrainingSyncer
from gradientmail.events import Callback, Closing, ClosingWaits, GaveUp, TaskFailed
from gradientmail.utils.clock import Clock, MonotonicClock, Offload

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
    """A node that has joined a run: its learner and its syncer, as ``Joiner.join`` returns them."""

    def __init__(
        self,
        syncer: TrainingSyncer,
        learner: Learner,
        shared_state: SharedState,
        executors: Executors,
    ) -> None:
        self.syncer = syncer
        self.learner = learner
        self.shared_state = shared_state
        self._executors = executors
        self._flush = Flush(learner.snapshots, syncer.context.run, shared_state)
        self._patience = Patience(shared_state, executors.clock.now)

    async def close(
        self, wait: Callable[[float], Awaitable[object]], warn: Callback
    ) -> tuple[int, ...]:
        """Wait for this node's rounds, and load the newest commits. Return those timed out.

        ``wait(seconds)`` must return when the shared state has news, or after that time. The caller
        then deletes the lease, with ``Syncer.leave``.
        """
        gave_up = await self._finish_rounds(wait)
        if gave_up:
            warn(gave_up)
        failed = await self._load_result(gave_up, warn)
        if await self._takes_commits():
            self.learner.settle()
        if failed is not None:
            raise failed
        return gave_up.rounds if gave_up else ()

    async def _finish_rounds(self, wait: Callable[[float], Awaitable[object]]) -> GaveUp | None:
        learner = self.learner
        shared_state = self.shared_state
        patience = self._patience
        now = self._executors.clock.now
        shared_state.is_copying = False  # a signal handler may have interrupted a step
        learner.snapshots.post()
        self._begin_waiting()
        has_warned = False
        began = now()
        report_times = itertools.accumulate(report_pauses())
        report_at = next(report_times)
        while True:
            if not self._flush.is_on and self._needs_flush():
                self._flush.begin()
                learner.take_news()  # otherwise final snapshots might go to closed rounds
            rounds = self._flush.publish()
            if not rounds:
                return None
            seconds = now() - began
            if seconds >= report_at:
                report_at = next(later for later in report_times if later > seconds)
                shared_state.emit(Closing(rounds_left=self._flush.rounds_left(), seconds=seconds))
            if (limit := self._has_run_out_of_time()) is not None:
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
            patience.tick(is_excused=self._is_excused())
            learner.take_news()

    def _needs_flush(self) -> bool:
        """Whether the node's last steps must reach the run. Without a flush, they are dropped."""
        return self.syncer.context.run.algorithm.flush_on_close

    def _begin_waiting(self) -> None:
        self._patience.begin(anew=True)

    def _is_excused(self) -> bool:
        """Whether the present wait does not count towards giving up."""
        return False

    async def _load_result(self, gave_up: GaveUp | None, warn: Callback) -> Exception | None:
        """Load the newest commits, unless the store has not answered for long."""
        is_silent = gave_up is not None and self.shared_state.unreadable < 0
        return None if is_silent else await self._load_newest(warn)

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

    async def _takes_commits(self) -> bool:
        """Whether the model ends as the last commits, without the steps that they lack."""
        return True

    def _has_run_out_of_time(self) -> float | None:
        """Return a limit on the time for leaving, if there is one and it has passed."""
        return None

    def limited(self, seconds: float) -> float:
        """Return the timeout for a call while leaving, which would usually be ``seconds``."""
        return seconds
