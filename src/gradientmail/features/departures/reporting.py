"""Records this node's joining and leaving, and records and reports what becomes of the others.

All of it only serves logs and the commands. If the store fails or hangs, the node goes on.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace
from functools import partial

from gradientmail.core.exchange.layout import beat_key
from gradientmail.core.learner.shared_state import SharedState
from gradientmail.core.syncer.polling.identity import REPLACED
from gradientmail.core.syncer.syncer import Syncer
from gradientmail.errors import LearnerReplaced, ProtocolError
from gradientmail.events import (
    Callback,
    Event,
    LearnerFailed,
    LearnerLeft,
    LearnerLost,
    RoundCommitted,
    RoundSeen,
)
from gradientmail.events.base import together
from gradientmail.features.departures.causes import Cause
from gradientmail.features.departures.keys import JournalKey
from gradientmail.features.departures.node_histories import JOINED, LOST, MERGES, histories_of
from gradientmail.features.departures.node_states import Evidence, classify
from gradientmail.features.departures.records import (
    Departure,
    list_departures,
    list_journal,
    read_departures,
    write_departure,
    write_entry,
)
from gradientmail.features.job.run_end import ending_of

HEAD_START_SECONDS = 1.0
"""A node waits up to this many seconds for its record before it deletes its lease."""
LOOKUP_SECONDS = 5.0
"""If the reason for another node's departure takes longer to read, it is reported without one."""
MOST_TERMS = 50
"""A process records up to this many times that it has become the aggregator."""


class DepartureWriter:
    """Takes a node out of its run, and stores why it has left. Used on the background thread."""

    def __init__(self, syncer: Syncer, shared_state: SharedState) -> None:
        """Call it right after joining."""
        self._syncer = syncer
        self._shared_state = shared_state
        self._takes_part = not ending_of(syncer.poller).is_due
        """False if the run was over already, so that this node only loads its result."""
        self._recording: asyncio.Task[None] | None = None

    def take_place(self) -> None:
        """Begin to record that this node has joined, perhaps in place of one that has failed."""
        if self._takes_part:
            self._syncer.start_check(partial(self._record_join, self._syncer.poller.next_round))

    async def _record_join(self, open_round: int) -> None:
        syncer = self._syncer
        departures = await list_departures(syncer.exchange, open_round)
        earlier = [each for each in departures if each.token != syncer.token]
        entry = JournalKey(open_round, len(earlier), syncer.settings.learner, JOINED, syncer.token)
        await _write(syncer, entry)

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
    """Passes a node's events on, and adds to each ``LearnerLeft`` why that node has left.

    It also records in the journal when this node becomes the aggregator, or another one is lost.
    """

    def __init__(self, emit: Callback) -> None:
        self._emit = emit
        self.syncer: Syncer | None = None
        """The node's syncer, once it has joined."""
        self._waiting: list[LearnerLeft] = []
        self._last_rounds: dict[str, int] = {}
        """By node, the last round that it was seen in."""
        self._first_round = 0
        """The first round that this node has seen."""
        self._last_commit: int | None = None
        self._terms = 0

    def __call__(self, event: Event) -> None:
        """Emit ``event``, after a lookup if it is a ``LearnerLeft``."""
        if isinstance(event, RoundSeen):
            if not self._last_rounds:
                self._first_round = event.round
            self._last_rounds |= dict.fromkeys(event.learners, event.round)
        elif self.syncer is not None and isinstance(event, RoundCommitted):
            self._record_term(self.syncer, event.round)
        elif self.syncer is not None and isinstance(event, LearnerLost):
            self._record_loss(self.syncer, event.learner)
        if self.syncer is None or not isinstance(event, LearnerLeft):
            self._emit(event)
            return
        if not self._waiting:  # the nodes that one listing misses share one lookup
            self.syncer.start_check(partial(self._explain, self.syncer))
        self._waiting.append(event)

    def _record_term(self, syncer: Syncer, committed: int) -> None:
        if self._last_commit != committed - 1 and self._terms < MOST_TERMS:
            self._terms += 1
            entry = JournalKey(committed, 0, syncer.settings.learner, MERGES, syncer.token)
            syncer.start_check(partial(_write, syncer, entry))
        self._last_commit = committed

    def _record_loss(self, syncer: Syncer, learner: str) -> None:
        number = syncer.poller.roster.book.newest_beat(learner) or 0
        gone_from = self._last_rounds.get(learner, self._first_round - 1) + 1

        async def record() -> None:
            with suppress(Exception):
                if beat := await syncer.exchange.beat(beat_key(learner, number)):
                    entry = JournalKey(gone_from, number, learner, LOST, beat.token or "")
                    await _write(syncer, entry)

        syncer.start_check(record)

    async def _explain(self, syncer: Syncer) -> None:
        events = self._waiting
        self._waiting = []
        departures: dict[str, Departure] = {}
        try:
            with suppress(Exception):
                async with asyncio.timeout(LOOKUP_SECONDS):
                    departures = await _look_up(syncer, {event.learner for event in events})
        finally:  # also if this node leaves meanwhile
            # At the run's end, a node deletes its lease first, and then waits for the last round.
            usual = "finished" if ending_of(syncer.poller).is_due else ""
            for event in together(_explained(event, departures, usual) for event in events):
                self._emit(event)
        for departure in departures.values():
            case, _ = classify(Evidence(reason=departure.reason))
            if case == "failed":
                self._emit(LearnerFailed(learner=departure.learner, error=departure.detail))


async def _write(syncer: Syncer, entry: JournalKey) -> None:
    with suppress(Exception):
        await write_entry(syncer.exchange, entry, syncer.context.clock.wall())


async def _look_up(syncer: Syncer, learners: set[str]) -> dict[str, Departure]:
    """Return the departures of these nodes' newest processes."""
    exchange = syncer.exchange
    journal, departures = await asyncio.gather(list_journal(exchange), list_departures(exchange))
    histories = histories_of(journal, departures, leases={})
    last = (histories[name].departure for name in learners & histories.keys())
    return await read_departures(exchange, filter(None, last))


def _explained(event: LearnerLeft, departures: dict[str, Departure], usual: str) -> LearnerLeft:
    departure = departures.get(event.learner)
    return replace(event, among=(), reason=departure.reason if departure else usual)
