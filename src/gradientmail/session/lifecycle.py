"""A node that has joined, and how it finishes its last rounds: for sessions and the simulator.

The coroutines here wait only through ``Machine.call`` and the ``wait`` of ``finish``. In a session
both block the training thread, so that it needs no event loop.
"""

import asyncio
import itertools
import math
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, field
from random import Random
from typing import Any, cast

from gradientmail.clock import Clock, MonotonicClock, Offload
from gradientmail.events import (
    Callback,
    Closing,
    ClosingWaits,
    GaveUp,
    TaskFailed,
)
from gradientmail.learner.handoff import Handoff
from gradientmail.learner.learner import Learner
from gradientmail.syncer.joining import report_pauses
from gradientmail.syncer.node import TrainingNode

HURRIED_SECONDS = 20.0
"""After a signal, ``close`` waits this long for its rounds, unless there is a ``stop_timeout``."""
HURRIED_CALL_SECONDS = 2.0
"""It then waits this long for the newest commits, and again for the deletion of the lease."""
WARN_SHARE = 0.2
"""``close`` warns once it has waited this share of its patience for a commit."""
THREADED = cast("Offload", asyncio.to_thread)


@dataclass(frozen=True, slots=True)
class Machine:
    """What a node runs on. By default that is the caller's event loop, in real time."""

    clock: Clock = field(default_factory=MonotonicClock)
    random: Random = field(default_factory=Random)
    offload: Offload = THREADED
    hashing: Offload = THREADED
    call: Callable[[Coroutine[Any, Any, Any], float | None], Awaitable[Any]] = asyncio.wait_for
    """Runs a coroutine on the node's loop, with a timeout in seconds."""
    has_disk: bool = True


class Lifecycle:
    """Both halves of a running node, as ``Joiner.join`` returns them."""

    def __init__(
        self, node: TrainingNode, learner: Learner, handoff: Handoff, machine: Machine
    ) -> None:
        self.node = node
        self.learner = learner
        self.handoff = handoff
        self._machine = machine
        self._signalled_at = math.inf

    def hurry(self, signal: int) -> None:
        """Note a signal of ``stop_on``. The first one starts the ``stop_timeout``."""
        if self.node.settings.stop_timeout:
            self._signalled_at = min(self._signalled_at, self._machine.clock.now())
        self.learner.hurry(signal)

    def _hurried_seconds(self) -> tuple[float, float]:
        """After a signal, the time for the rounds, and for each of the two calls that follow."""
        if (whole := self.node.settings.stop_timeout) is None:
            return HURRIED_SECONDS, HURRIED_CALL_SECONDS
        call = min(HURRIED_CALL_SECONDS, 0.08 * whole)
        return whole - 2.5 * call, call

    def limited(self, seconds: float) -> float:
        """How long a leaving node waits for a call that may usually take ``seconds``."""
        return min(seconds, self._hurried_seconds()[1]) if self.learner.signal else seconds

    async def finish(
        self, wait: Callable[[float], Awaitable[object]], warn: Callback
    ) -> tuple[int, ...]:
        """Finish the last rounds and write their commits into the model; return those given up.

        ``wait`` returns when the handoff has news, or after so many seconds.
        """
        learner, handoff, failed = self.learner, self.handoff, None
        if gave_up := await self._finish_rounds(wait):
            warn(gave_up)
        if not gave_up or handoff.unreadable >= 0:
            patience = self.limited(handoff.patience)
            try:
                failed = await self._machine.call(self.node.fetcher.bring_newest(), patience)
            except TimeoutError:
                error = f"they did not arrive within {patience:g} s"
                warn(TaskFailed(task="fetch", error=error, repeated=False))
            learner.take_news()
        learner.settle()
        if failed is not None:
            raise failed
        return gave_up.rounds if gave_up else ()

    async def _finish_rounds(self, wait: Callable[[float], Awaitable[object]]) -> GaveUp | None:
        learner, handoff, now = self.learner, self.handoff, self._machine.clock.now
        learner.begin_to_leave()
        since, seen, has_warned = now(), learner.rounds_seen, False
        began, reports = since, itertools.accumulate(report_pauses())
        report_at = next(reports)
        while rounds := learner.publish_last():
            if (seconds := now() - began) >= report_at:
                report_at = next(later for later in reports if later > seconds)
                handoff.announce(Closing(rounds_left=learner.rounds_left(), seconds=seconds))
            if learner.signal:
                self._signalled_at = min(self._signalled_at, now())
            if now() > self._signalled_at + (limit := self._hurried_seconds()[0]):
                return GaveUp(rounds=rounds, waited_seconds=limit, signalled=True)
            if learner.rounds_seen != seen:
                since, seen = now(), learner.rounds_seen
            waited, most, unread = now() - since, handoff.patience, rounds[0] <= handoff.unreadable
            if waited > most:
                return GaveUp(rounds=rounds, waited_seconds=most, unreadable=unread)
            if waited > WARN_SHARE * most and not has_warned:
                has_warned = True
                event = ClosingWaits(rounds=rounds, at_most_seconds=most, unreadable=unread)
                handoff.announce(event)
            await wait(0.05 if learner.signal else 0.5)
            learner.take_news()
        return None
