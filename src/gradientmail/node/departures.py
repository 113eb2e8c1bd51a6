"""Records why this node leaves the run, and reports why other nodes have left.

Both only serve logs and ``gradientmail status``. If the store fails or hangs, the node goes on.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace
from functools import partial

from gradientmail.errors import LearnerReplaced, ProtocolError
from gradientmail.events import Callback, Event, LearnerFailed, LearnerLeft
from gradientmail.events.base import together
from gradientmail.exchange.departures import (
    Departure,
    read_departures,
    take_place,
    write_departure,
)
from gradientmail.node.causes import Cause
from gradientmail.node.learner.shared_state import SharedState
from gradientmail.node.syncer.polling.identity import REPLACED
from gradientmail.node.syncer.syncer import Syncer

HEAD_START_SECONDS = 1.0
"""A node waits up to this many seconds for its record before it deletes its lease."""
LOOKUP_SECONDS = 5.0
"""If the reason for another node's departure takes longer to read, it is reported without one."""


class DepartureWriter:
    """Takes a node out of its run, and stores why it has left. Used on the background thread."""

    def __init__(self, syncer: Syncer, shared_state: SharedState) -> None:
        """Call it right after joining."""
        self._syncer = syncer
        self._shared_state = shared_state
        self._takes_part = not syncer.poller.ending.is_due
        """False if the run was over already, so that this node only loads its result."""
        self._recording: asyncio.Task[None] | None = None

    def take_place(self) -> None:
        """Begin to delete the record of the node that this one continues."""
        syncer = self._syncer
        if self._takes_part:
            syncer.advise(
                partial(take_place, syncer.exchange, syncer.settings.learner, syncer.token)
            )

    async def leave(self, cause: Cause, *, max_wait: float, finish: bool) -> None:
        """Like ``Syncer.leave``. Of several calls, the first one's ``cause`` is recorded.

        The record comes first, so that whoever misses the lease finds the record.
        """
        now = asyncio.get_running_loop().time
        deadline = now() + max_wait
        if self._recording is None:
            self._recording = asyncio.create_task(self._record(cause))
        if not finish:
            await self._syncer.connection.abandon()
        await asyncio.wait([self._recording], timeout=min(HEAD_START_SECONDS, max_wait / 2))
        await self._syncer.leave(max_wait=max(deadline - now(), max_wait / 2), finish=finish)
        await asyncio.wait([self._recording], timeout=max(deadline - now(), 0))

    async def _record(self, cause: Cause) -> None:
        if not self._takes_part or self._is_replaced():
            return
        syncer = self._syncer
        departure = Departure(
            learner=syncer.settings.learner,
            reason=cause.reason,
            round=syncer.poller.next_round,
            token=syncer.token,
            detail=cause.detail,
            at=syncer.context.clock.wall(),
        )
        with suppress(Exception):
            await write_departure(syncer.exchange, departure)

    def _is_replaced(self) -> bool:
        """Whether this node's name belongs to another process by now, or its mailbox to a run."""
        failure = self._shared_state.failure
        has_lost_run = isinstance(failure, ProtocolError) and failure.args == (REPLACED,)
        return has_lost_run or isinstance(failure, LearnerReplaced)


class DepartureReporter:
    """Passes a node's events on, and adds to each ``LearnerLeft`` why that node has left."""

    def __init__(self, emit: Callback) -> None:
        self._emit = emit
        self.syncer: Syncer | None = None
        """The node's syncer, once it has joined."""
        self._waiting: list[LearnerLeft] = []

    def __call__(self, event: Event) -> None:
        """Emit ``event``, after a lookup if it is a ``LearnerLeft``."""
        if self.syncer is None or not isinstance(event, LearnerLeft):
            self._emit(event)
            return
        if not self._waiting:  # the nodes that one listing misses share one lookup
            self.syncer.advise(partial(self._explain, self.syncer))
        self._waiting.append(event)

    async def _explain(self, syncer: Syncer) -> None:
        events = self._waiting
        self._waiting = []
        departures: dict[str, Departure] = {}
        try:
            with suppress(Exception):
                async with asyncio.timeout(LOOKUP_SECONDS):
                    learners = [event.learner for event in events]
                    departures = await read_departures(syncer.exchange, learners)
        finally:  # also if this node leaves meanwhile
            # At the run's end, a node deletes its lease first, and then waits for the last round.
            usual = "finished" if syncer.poller.ending.is_due else ""
            for event in together(_explained(event, departures, usual) for event in events):
                self._emit(event)
        for departure in departures.values():
            if departure.is_failure:
                self._emit(LearnerFailed(learner=departure.learner, error=departure.detail))


def _explained(event: LearnerLeft, departures: dict[str, Departure], usual: str) -> LearnerLeft:
    departure = departures.get(event.learner)
    return replace(event, among=(), reason=departure.reason if departure else usual)
