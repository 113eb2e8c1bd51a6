"""Polls the mailbox for one node: new records, leases, and the snapshots of open rounds.

The poller requests objects by key where it can, and only when it expects them (``agenda.py``). The
formulas for its pauses are in ``polls.py``.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import fmean, median_low
from typing import Literal

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.exchange import Exchange
from gradientmail.core.exchange.records import RoundRecord
from gradientmail.core.run import Run
from gradientmail.core.syncer.facts import LeasesRead, Observe, RoundRead
from gradientmail.core.syncer.failures import Failures
from gradientmail.core.syncer.polling import polls
from gradientmail.core.syncer.polling.agenda import Agenda
from gradientmail.core.syncer.polling.commit_log import CommitLog
from gradientmail.core.syncer.polling.identity import RunIdentity
from gradientmail.core.syncer.polling.lifespan import Lifespan, RunPhase
from gradientmail.core.syncer.polling.roster import Roster
from gradientmail.core.syncer.polling.snapshots import ASKED_BY_KEY, SHARE, FoundSnapshots
from gradientmail.core.syncer.settings import Settings
from gradientmail.errors import ProtocolError
from gradientmail.events import Event, RoundSeen
from gradientmail.utils.clock import Clock, Flag, Signal, wait_or_sleep

LISTING_SHARE = 0.1
"""The aggregator spends at most this fraction of its time listing leases to find new nodes."""

type Seeker = Literal["learner", "aggregator", "next round"]
"""The part of a node for which the poller looks for a round's snapshots.

The learner publishes early once other nodes have. The aggregator merges them, and collects those of
the next round while it commits.
"""


@dataclass(frozen=True, slots=True)
class Listeners:
    """The callbacks through which a ``RunPoller`` reports, and learns how fast it may poll."""

    emit: Callable[[Event], None]
    observe: Observe = lambda _: None
    least_poll: Callable[["RunPoller"], float] = lambda _: 0.0
    """Returns the fewest seconds between polls that the store allows. Called before each poll."""


class RunPoller:
    """Polls the mailbox, and holds this node's view of the run: commits, live nodes and snapshots.

    Other tasks read that view, and wait for ``changed``. Used on the background thread.
    """

    def __init__(
        self,
        exchange: Exchange,
        clock: Clock,
        run: Run,
        settings: Settings,
        identity: RunIdentity,
        listeners: Listeners,
    ) -> None:
        self._exchange = exchange
        self._clock = clock
        self._settings = settings
        self._identity = identity
        self.listeners = listeners
        self.changed = Signal()
        """Set whenever a record, a snapshot or a live learner is new, or a learner is gone."""
        self.commit_log = CommitLog(exchange, len(run.fragments), self._on_record)
        self.roster = Roster(settings.learner, settings.lease_timeout, listeners.emit)
        self.snapshots = FoundSnapshots(
            exchange, self.commit_log, self.roster, settings.learner, self.changed
        )
        self.lifespan = Lifespan(exchange)
        """Replace it, if at all, before the leases are first listed."""
        self.on_leases: list[Callable[[Sequence[str]], None]] = []
        """Each is called with the keys under ``leases/`` whenever they are listed."""
        self.on_record: list[Callable[[RoundRecord], None]] = []
        """Each is called with every new round record, in order."""
        self._commits = polls.CommitTimes(settings.shortest_poll, clock.now())
        self._latencies = deque([0.0] * 2, maxlen=polls.TIMED_REQUESTS)
        """The latencies of recent record requests. The zeros offset a slow start in the median."""
        self.shortest_poll = settings.shortest_poll
        """The shortest time between polls that the settings and the store allow."""
        self._poll_now = Signal()
        """Set to end the pause before the next poll."""
        self._sought: dict[Seeker, int | None] = {}
        self._undisputed: int | None = None
        """The round that this node closes, if no other node has claimed it."""
        self.agenda = Agenda()
        self._leases_listed_at = -math.inf
        self._tokens_read_at = -math.inf
        self._leases_listed_in = 0
        """The round that was open at the last listing of the leases."""
        self._snapshots_asked_at: dict[int, float] = {}
        self._snapshots_listed_at = -math.inf
        self._record_asked_at = -math.inf
        self._listing_seconds = 0.0
        self._is_joining = True
        """True until the first poll has read the rounds that closed during the download."""
        self._is_leaving = False
        """True from this node's first final snapshot. Commits are then expected at once."""

    @property
    def next_round(self) -> int:
        """The first round that is not committed, as far as this node knows."""
        return self.commit_log.next_round

    @property
    def stands_by(self) -> bool:
        """Whether the run has ended for this node, so that it must neither publish nor merge."""
        return (
            self._settings.learner in self.lifespan.excluded or self.lifespan.phase is RunPhase.OVER
        )

    @property
    def is_aggregator(self) -> bool:
        """Whether this node is the aggregator now, and polls for a round's snapshots to merge."""
        return self._sought.get("aggregator") is not None

    @property
    def round_seconds(self) -> float:
        """The mean time between the recent commits; 0 until that is known."""
        return fmean(self._commits.lengths or (0.0,))

    @property
    def poll(self) -> float:
        """The current poll interval in seconds. It grows with the duration of a round."""
        quick = self.shortest_poll
        slow = self._settings.poll_interval
        return polls.poll(self._commits, self._clock.now(), quick=quick, slow=slow)

    @property
    def _commit_times(self) -> polls.CommitTimes:
        lengths = None if self._is_leaving else self._commits.lengths
        return polls.CommitTimes(self.poll, self._commits.since, lengths)

    @property
    def late_at(self) -> float:
        """The time on the node's clock after which the next commit is later than usual."""
        return self._commit_times.late_at

    @property
    def until_late(self) -> float:
        """The seconds until the next commit counts as late, and at least one poll interval."""
        return max(self.late_at - self._clock.now(), self.poll)

    @property
    def keeps_up(self) -> bool:
        """Whether the last round merged this node's snapshot, so that the next will wait for it."""
        return (
            self.commit_log.merges(self._settings.learner)
            and self.lifespan.phase is RunPhase.TRAINING
        )

    async def wait_past(self, round_number: int, seconds: float, *flags: Flag) -> None:
        """Sleep until the round is committed, ``seconds`` have passed, or one of ``flags`` is set.

        Unless a flag is set, it sleeps for at least one poll interval.
        """
        poll = self.poll
        ends = self._clock.now() + seconds - poll / 2
        while not await wait_or_sleep(self._clock, poll, *flags):
            if self.next_round > round_number or self._clock.now() >= ends:
                return

    def seek(self, seeker: Seeker, round_number: int | None, *, undisputed: bool = False) -> None:
        """Poll for the snapshots of ``round_number`` on behalf of ``seeker``; stop if it is None.

        An aggregator passes ``undisputed`` if no other node has claimed the round. The poller then
        rarely asks for its record.
        """
        if seeker == "aggregator":
            self._undisputed = round_number if undisputed else None
        if self._sought.get(seeker) != round_number:
            self._sought[seeker] = round_number
            self._snapshots_listed_at = self._clock.now()
            if round_number is not None and not self.roster.trains:
                self.agenda.await_snapshots(round_number, self._clock.now())
            self._poll_now.set()

    def note_snapshot(self, round_number: int, step: int, *, is_final: bool) -> None:
        """Note that this node has taken a snapshot, so that it polls for the others' soon."""
        self._is_leaving = is_final
        if round_number >= self.next_round:
            self.agenda.took_snapshot(round_number, step, self._clock.now())
            self._poll_now.set()

    def note_published(self, round_number: int) -> None:
        """Note that this node's snapshot is stored, so that it polls for the commit soon."""
        if round_number >= self.next_round:
            is_next = round_number == self.next_round
            self.agenda.published(round_number, self._clock.now(), is_next=is_next)
            self._poll_now.set()

    # Leases

    async def refresh_leases(self) -> None:
        """List the leases now, update ``roster``, and report the nodes that came and went."""
        began = self._clock.now()
        keys = await self._exchange.keys(layout.LEASES)
        self._listing_seconds = self._clock.now() - began
        self.observe_leases(keys)
        if overdue := self.roster.book.overdue():
            await asyncio.gather(*map(self._read_timeout, overdue, overdue.values()))
            self._update_roster()

    async def _read_timeout(self, learner: str, beat_number: int) -> None:
        """Extend an overdue lease's timeout to twice the renewal interval in its heartbeat."""
        beat = await self._exchange.beat(layout.beat_key(learner, beat_number))
        # If a heartbeat is gone, its lease was just renewed or released. The next listing shows
        # which.
        every = self._settings.lease_timeout if beat is None else beat.every or 0.0
        self.roster.book.allow(learner, beat_number, 2 * every)

    async def _look_for_restarts(self) -> None:
        """Find out whether a node that has sent a final snapshot has been restarted since.

        A restart between two listings may leave the same keys, so only the token in its heartbeat
        shows it. That is read at once, and again after each listing of the leases.
        """
        is_listed = self._tokens_read_at < self._leases_listed_at
        self._tokens_read_at = self._leases_listed_at

        async def read(learner: str, tokens: set[str | None]) -> None:
            number = self.roster.book.newest_beat(learner)
            if number and (beat := await self._exchange.beat(layout.beat_key(learner, number))):
                tokens.add(beat.token)

        flushed = self.roster.flushed.items()
        await asyncio.gather(
            *(read(learner, tokens) for learner, tokens in flushed if is_listed or not tokens)
        )

    async def look_for_newcomers(self) -> None:
        """List the leases to find new nodes, unless they were listed about when the round began."""
        now = self._clock.now()
        pause = max(
            now - self._commits.since + self.poll,
            self._listing_seconds / LISTING_SHARE,
            polls.LEASE_POLLS * self._settings.poll_interval,
        )
        if now - self._leases_listed_at > pause:
            await self.refresh_leases()

    def observe_leases(self, keys: Sequence[str]) -> None:
        """Update the live learners from a fresh listing of all leases."""
        is_first = math.isinf(self._leases_listed_at)
        self._leases_listed_at = self._clock.now()
        self._leases_listed_in = self.next_round
        for listener in self.on_leases:
            listener(keys)
        self.roster.book.observe(keys, self._leases_listed_at)
        if is_first:
            self.roster.find_left_over(keys, self.commit_log.history.values())
        self._update_roster()

    def _update_roster(self) -> None:
        if self.roster.update(self.lifespan.excluded):
            self.changed.set()
        self.listeners.observe(LeasesRead(self.roster.present))

    # Polling

    async def run(self, failures: Failures) -> None:
        """Poll until cancelled. If a poll fails, report it and continue."""
        while True:
            poke = self._poll_now.next
            try:
                await self._poll()
            except Exception as error:
                failures.failed("poll", error, self.next_round)
                pause = self.poll  # the requests after the failed one are still due
            else:
                failures.worked("poll")
                pause = self._pause()
            await wait_or_sleep(self._clock, pause, poke)

    def _pause(self) -> float:
        """Return the time until a request is due, or the leases may need to be listed."""
        due = min([self._record_due(), *map(self._snapshots_due, self._sought_rounds())])
        longest = min(self.until_late, max(self._settings.poll_interval, self.poll))
        return min(max(due - self._clock.now(), self.poll / 100), longest)

    def _is_due(self, due: float) -> bool:
        return self._clock.now() >= due - self.poll / 100

    def _record_due(self) -> float:
        """Return the time at which to request the next round's record."""
        commits = self._commit_times
        if self._undisputed is not None:
            return max(
                self._record_asked_at + polls.aggregator_poll_pause(commits), commits.late_at
            )
        if self.agenda.record_wait is not None:
            return self.agenda.record_wait.next_request(commits.poll)
        next_poll = self._record_asked_at + commits.poll
        return max(next_poll, commits.late_at) if self.keeps_up else next_poll

    def _snapshots_due(self, round_number: int) -> float:
        """Return the time at which to request the other nodes' snapshots of a round."""
        asked = self._snapshots_asked_at.get(round_number, -math.inf)
        next_poll = asked + self.poll
        if not (self._is_closing(round_number) and self.snapshots.missing(round_number)):
            return next_poll
        if wait := self.agenda.snapshot_waits.get(round_number):
            return wait.next_request(self.poll)
        if not self.keeps_up or self._sought.get("learner") == round_number:
            return next_poll
        commits = self._commit_times
        pause = polls.quiet_pause(commits, self._settings.poll_interval)
        return max(next_poll, min(max(asked, commits.since) + pause, commits.late_at))

    def _sought_rounds(self) -> list[int]:
        return sorted({sought for sought in self._sought.values() if sought is not None})

    def _is_closing(self, round_number: int) -> bool:
        return round_number in (self._sought.get("aggregator"), self._sought.get("next round"))

    async def _poll(self) -> None:
        self._update_shortest_poll()
        was_blocked = self.commit_log.blocked is not None
        try:
            await self._poll_record()
        except ProtocolError:
            if was_blocked or await self._identity.confirm():
                await self._poll_leases_and_snapshots()
                raise
        else:
            await self._poll_leases_and_snapshots()

    async def _poll_record(self) -> None:
        if not (self._is_joining or self._is_due(self._record_due())):
            return
        now = self._clock.now()
        wait = self.agenda.record_wait
        self._record_asked_at = now
        publisher = "" if wait is None else self._settings.learner
        was_found = False
        try:
            was_found = await self.commit_log.read_next(published_by=publisher)
        finally:
            self._is_joining = False
            if wait is not None:
                wait.answered(now, is_found=was_found)
        if self.commit_log.merges(publisher) or not was_found:  # else it took several requests
            self._latencies.append(self._clock.now() - now)

    def _update_shortest_poll(self) -> None:
        for_latency = polls.REQUESTS_A_POLL * median_low(self._latencies)
        least = max(self._settings.shortest_poll, self.listeners.least_poll(self))
        self.shortest_poll = max(least, for_latency)

    async def _poll_leases_and_snapshots(self) -> None:
        await self.lifespan.poll()
        now = self._clock.now()
        if now > self.roster.next_expiry or polls.are_leases_due(
            self._commit_times,
            now,
            listed=self._leases_listed_at,
            rounds=self.next_round - self._leases_listed_in,
            slow_poll=self._settings.poll_interval,
            lease_timeout=self._settings.lease_timeout,
        ):
            await self.refresh_leases()
        for round_number in self._sought_rounds():
            if self._is_due(self._snapshots_due(round_number)):
                await self._poll_snapshots(round_number)
        if self.is_aggregator and self.roster.flushed:
            await self._look_for_restarts()

    async def _poll_snapshots(self, round_number: int) -> None:
        now = self._clock.now()
        known = self.snapshots.others_in(round_number)
        self._snapshots_asked_at[round_number] = now
        try:
            if self._is_closing(round_number):
                await self._poll_as_aggregator(round_number)
            else:
                await self.snapshots.poll_as_learner(round_number)
        finally:
            is_found = self.snapshots.others_in(round_number) > known
            self.agenda.asked_for_snapshots(round_number, now, is_found=is_found)

    async def _poll_as_aggregator(self, round_number: int) -> None:
        now = self._clock.now()
        many_missing = len(self.snapshots.missing(round_number)) > SHARE * ASKED_BY_KEY
        await self.snapshots.poll_as_aggregator(round_number)
        pause = polls.listing_pause(self._commit_times, now, many_missing=many_missing)
        if now - self._snapshots_listed_at >= pause:
            await self.list_snapshots(round_number)

    async def list_snapshots(self, round_number: int) -> None:
        """List the round's snapshot records now, and read the new ones into ``snapshots``."""
        self._snapshots_listed_at = self._clock.now()
        await self.snapshots.list(round_number)

    def _on_record(self, record: RoundRecord) -> None:
        self.snapshots.forget_closed()
        self.agenda.committed(record.round, self._clock.now())
        self._snapshots_asked_at.clear()
        self.listeners.emit(seen(record))
        self.roster.observe_round(record)
        if not self._is_joining:
            self._commits = self._commits.after_commit(self._clock.now())
            self.listeners.observe(RoundRead(record, self.roster.present, self.lifespan.excluded))
        for listener in self.on_record:
            listener(record)
        self._poll_now.set()
        self.changed.set()


def seen(record: RoundRecord) -> RoundSeen:
    """Return the event that reports a round's commit."""
    return RoundSeen(
        round=record.round,
        fragment=record.fragment,
        version=record.version,
        learners=tuple(part.learner for part in record.participants),
        rejected=record.rejected,
        cosine=record.cosine,
        loss=record.loss,
    )
