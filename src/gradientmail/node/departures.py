"""Records why this node leaves the run, and reports why other nodes have left.

Both are only for people. If the store fails or hangs, the node goes on without them.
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
from gradientmail.node.learner.shared_state import Handoff
from gradientmail.node.syncer.polling.identity import REPLACED
from gradientmail.node.syncer.syncer import Node

HEAD_START_SECONDS = 1.0
"""A node waits up to this many seconds for its record before it deletes its lease."""
LOOKUP_SECONDS = 5.0
"""If the reason for another node's departure takes longer to read, it is reported without one."""


class Farewell:
    """Leaves the run with a record of the cause. Used on the background thread."""

    def __init__(self, node: Node, handoff: Handoff) -> None:
        """Call it right after joining."""
        self._node = node
        self._handoff = handoff
        self._takes_part = not node.watch.ending.is_due
        """False if the run was over already, so that this node only loads its result."""
        self._recording: asyncio.Task[None] | None = None

    def take_place(self) -> None:
        """Begin to delete the record of the node that this one continues."""
        node = self._node
        if self._takes_part:
            node.advise(partial(take_place, node.exchange, node.settings.learner, node.token))

    async def leave(self, cause: Cause, *, patience: float, finish: bool) -> None:
        """Like ``Node.leave``. Of several calls, the first one's ``cause`` is recorded.

        The record comes first, so that whoever misses the lease finds the record.
        """
        now = asyncio.get_running_loop().time
        deadline = now() + patience
        if self._recording is None:
            self._recording = asyncio.create_task(self._record(cause))
        if not finish:
            await self._node.presence.abandon()
        await asyncio.wait([self._recording], timeout=min(HEAD_START_SECONDS, patience / 2))
        await self._node.leave(patience=max(deadline - now(), patience / 2), finish=finish)
        await asyncio.wait([self._recording], timeout=max(deadline - now(), 0))

    async def _record(self, cause: Cause) -> None:
        if not self._takes_part or self._is_replaced():
            return
        node = self._node
        departure = Departure(
            learner=node.settings.learner,
            reason=cause.reason,
            round=node.watch.next_round,
            token=node.token,
            detail=cause.detail,
            at=node.context.clock.wall(),
        )
        with suppress(Exception):
            await write_departure(node.exchange, departure)

    def _is_replaced(self) -> bool:
        """Whether this node's name belongs to another process by now, or its mailbox to a run."""
        failure = self._handoff.failure
        has_lost_run = isinstance(failure, ProtocolError) and failure.args == (REPLACED,)
        return has_lost_run or isinstance(failure, LearnerReplaced)


class DepartureNews:
    """Passes a node's events on, and adds to each ``LearnerLeft`` why that node has left."""

    def __init__(self, announce: Callback) -> None:
        self._announce = announce
        self.node: Node | None = None
        """The node, once it has joined."""
        self._waiting: list[LearnerLeft] = []

    def __call__(self, event: Event) -> None:
        """Announce ``event``, after a lookup if it is a ``LearnerLeft``."""
        if self.node is None or not isinstance(event, LearnerLeft):
            self._announce(event)
            return
        if not self._waiting:  # the nodes that one listing misses share one lookup
            self.node.advise(partial(self._explain, self.node))
        self._waiting.append(event)

    async def _explain(self, node: Node) -> None:
        events = self._waiting
        self._waiting = []
        departures: dict[str, Departure] = {}
        try:
            with suppress(Exception):
                async with asyncio.timeout(LOOKUP_SECONDS):
                    learners = [event.learner for event in events]
                    departures = await read_departures(node.exchange, learners)
        finally:  # also if this node leaves meanwhile
            # At the run's end, a node deletes its lease first, and then waits for the last round.
            usual = "finished" if node.watch.ending.is_due else ""
            for event in together(_explained(event, departures, usual) for event in events):
                self._announce(event)
        for departure in departures.values():
            if departure.is_failure:
                self._announce(LearnerFailed(learner=departure.learner, error=departure.detail))


def _explained(event: LearnerLeft, departures: dict[str, Departure], usual: str) -> LearnerLeft:
    departure = departures.get(event.learner)
    return replace(event, among=(), reason=departure.reason if departure else usual)
