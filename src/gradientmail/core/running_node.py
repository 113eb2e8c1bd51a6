"""A running node, and how it finishes its last rounds.

The coroutines here await only ``Executors.call`` and their ``wait`` argument. In a
session both block, so the training thread needs no event loop.
"""

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, field
from random import Random
from typing import Any, cast, final

from gradientmail.core.learner.flush import Flush
from gradientmail.core.learner.learner import Learner
from gradientmail.core.learner.patience import Patience
from gradientmail.core.learner.shared_state import SharedState
from gradientmail.core.syncer.run_discovery import report_pauses
from gradientmail.core.syncer.syncer import TrainingSyncer
from gradientmail.events import Callback, Closing, ClosingWaits, GaveUp, TaskFailed
from gradientmail.utils.clock import Clock, MonotonicClock, Offload

WARN_SHARE = 0.2
"""A closing node warns once it has waited for a commit for this fraction of its timeout."""
THREADED = cast("Offload", asyncio.to_thread)

type Pause = Callable[[float], Awaitable[object]]
"""Waits for the given seconds, or until the background thread has changed the shared state."""


@dataclass(frozen=True, slots=True)
class Executors:
    """A node's clock, its random numbers, and the places where it runs coroutines and tensor work.

    The defaults use the caller's event loop and real time. The simulator passes virtual time.
    """

    clock: Clock = field(default_factory=MonotonicClock)
    random: Random = field(default_factory=Random)
    offload: Offload = THREADED
    """Runs tensor computations, off the event loop."""
    hashing: Offload = THREADED
    """Hashes and compresses payloads, off the event loop."""
    call: Callable[[Coroutine[Any, Any, Any], float | None], Awaitable[Any]] = asyncio.wait_for
    """Runs a coroutine on the node's event loop, with a timeout in seconds."""
    has_disk: bool = True
    """Whether the node may keep payloads in files. A simulated one may not."""


@final
@dataclass(frozen=True, slots=True)
class RunningNode:
    """The two halves of a node that has joined a run, and the steps by which it closes.

    ``close`` takes the steps in order. A node with features calls the same steps itself.
    """

    syncer: TrainingSyncer
    learner: Learner
    shared_state: SharedState
    executors: Executors

    async def close(self, wait: Pause, warn: Callback) -> tuple[int, ...]:
        """Wait for this node's rounds, and make the newest commits the model's weights.

        Returns the rounds that were not committed in time. The caller must then delete the lease,
        with ``Syncer.leave``.
        """
        run = self.syncer.context.run
        gave_up = await self.finish_rounds(
            Flush(self.learner.snapshots, run, self.shared_state),
            Patience(self.shared_state, self.executors.clock.now),
            wait,
            needs_flush=lambda: run.algorithm.flush_on_close,
        )
        if gave_up:
            warn(gave_up)
        failed = await self.load_newest(self.shared_state.max_wait, warn, gave_up)
        self.learner.settle()
        if failed is not None:
            raise failed
        return gave_up.rounds if gave_up else ()

    async def finish_rounds(
        self,
        flush: Flush,
        patience: Patience,
        wait: Pause,
        *,
        needs_flush: Callable[[], bool],
        is_excused: Callable[[], bool] = lambda: False,
        passed_limit: Callable[[], float | None] = lambda: None,
    ) -> GaveUp | None:
        """Wait until the rounds of this node's snapshots are committed. Return why not, or None.

        The three functions are asked again after each ``wait``:

        * ``needs_flush``: whether to publish the steps since the last snapshots, or to drop them.
        * ``is_excused``: whether that wait should not use up ``patience``.
        * ``passed_limit``: a time limit in seconds that has passed, which ends the wait at once.
        """
        learner = self.learner
        shared_state = self.shared_state
        now = self.executors.clock.now
        shared_state.is_copying = False  # a signal handler may have interrupted a step
        learner.snapshots.post()
        patience.begin()
        has_warned = False
        began = now()
        report_times = itertools.accumulate(report_pauses())
        report_at = next(report_times)
        while True:
            if not flush.is_on and needs_flush():
                flush.begin()
                learner.take_news()  # otherwise final snapshots might go to closed rounds
            rounds = flush.publish()
            if not rounds:
                return None
            seconds = now() - began
            if seconds >= report_at:
                report_at = next(later for later in report_times if later > seconds)
                shared_state.emit(Closing(rounds_left=flush.rounds_left(), seconds=seconds))
            if (limit := passed_limit()) is not None:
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
            patience.tick(is_excused=is_excused())
            learner.take_news()

    async def load_newest(
        self, max_wait: float, warn: Callback, gave_up: GaveUp | None = None
    ) -> Exception | None:
        """Write the newest commits into the model. Return the error of one that is unreadable.

        It only warns if they take over ``max_wait`` seconds. If ``finish_rounds`` ``gave_up``
        because the store was silent, it does nothing.
        """
        if gave_up is not None and self.shared_state.unreadable < 0:
            return None
        failed = None
        try:
            failed = await self.executors.call(self.syncer.bring_newest(), max_wait)
        except TimeoutError:
            error = f"they did not arrive within {max_wait:g} s"
            warn(TaskFailed(task="fetch", error=error, repeated=False))
        self.learner.take_news()
        return failed
