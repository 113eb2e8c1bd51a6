"""Tracks the data positions that one loader holds, and decides how many to claim next."""

import math
from typing import NamedTuple

from gradientmail.exchange.cursors import Chain, Grant, Spans
from gradientmail.node.learner.counts import Counts
from gradientmail.node.learner.length import ALMOST
from gradientmail.session.data.grant_queue import FEW_BATCHES, GrantQueue
from gradientmail.session.data.spans import size_of, split

GRANT_ROUNDS = 8
GRANT_SECONDS = 2.0
"""A grant lasts at least this long, so that claims are a small part of a node's requests."""
TURNS = 4
"""A grant also lasts long enough for each node to claim this many times, as claims are serial."""
GROWTH = 8
"""While a node's throughput is uncertain, a grant is at most this many times what it has read."""
LAST_GRANTS = 3
"""A node's remaining work is split into this many grants, so that little is unread at the end."""


class Moment(NamedTuple):
    """A point in a run, measured in seconds, rounds and progress."""

    seconds: float
    round: int
    progress: float
    """0 in a run without a length."""


class Account:
    """The ``ShardCoordinator``'s record of the data positions granted to one loader.

    It tracks which of them are committed or must be returned, and sizes the next grant by the
    loader's throughput. Used on the background thread.
    """

    def __init__(self, grant_queue: GrantQueue, chain: Chain, loop: int, opened: Moment) -> None:
        self.grant_queue = grant_queue
        self.chain = chain
        self.loop = loop
        self.opened = opened
        self.held: Spans = ()
        """The granted positions that are neither committed nor given up yet."""
        self.unread: Spans = ()
        self.dropped: Spans = ()
        """Positions whose steps reached no commit. Like ``unread``, they are returned next."""
        self.granted = 0
        """The total number of positions granted so far."""
        self.highest = 0
        """The end of the last grant."""
        self._settled = 0

    def settle(self, counts: Counts, *, is_last: bool) -> None:
        """Remove the committed, dropped and unread positions from ``held``.

        With ``is_last``, no more commits will come, so all that remains counts as unread.
        """
        grant_queue = self.grant_queue
        committed = counts.committed()
        while grant_queue.marks:
            step, positions = grant_queue.marks[0]
            is_dropped = counts.dropped_among(step - 1, step) > 0
            if step > committed and not is_dropped:
                break
            batch, self.held = split(self.held, positions - self._settled)
            if is_dropped:
                self.dropped += batch
            self._settled = grant_queue.marks.popleft().positions
        if is_last or grant_queue.is_released:
            self.held, rest = split(
                self.held, 0 if is_last else grant_queue.given_out - self._settled
            )
            self.unread += rest

    def is_due(self) -> bool:
        """Whether to write a cursor record, either to claim more positions or to return some."""
        if self.grant_queue.is_released:
            return bool(self.unread) or not self.held
        return self.grant_queue.drawn >= self.grant_queue.refill_at

    def wanted(self, now: Moment, claim_seconds: float, live: int) -> tuple[int, bool]:
        """Return the size of the next grant, and whether the run's end limits it.

        Durations are computed as multiples of the time since the account was opened.
        """
        grant_queue = self.grant_queue
        opened = self.opened
        per_batch = grant_queue.source.per_batch
        seconds = max(now.seconds - opened.seconds, 1e-9)
        turns = TURNS * live * claim_seconds / seconds
        usual = max(GRANT_ROUNDS / max(now.round - opened.round, 1), GRANT_SECONDS / seconds)
        usual = max(min(usual, GROWTH), min(turns, GROWTH * live))
        last = math.inf
        # at ``ALMOST``, all further steps are beyond the run's end
        if opened.progress < now.progress < ALMOST:
            last = (1 - now.progress) / (now.progress - opened.progress) / LAST_GRANTS
            if now.round - opened.round < 2:  # the progress lacks the other nodes' samples
                last /= live
        batches = math.ceil(min(usual, last) * grant_queue.stepped.positions / per_batch)
        fewest = 1 if last < usual and grant_queue.stepped.positions else FEW_BATCHES
        # no step is complete yet, as while the loader's workers prefetch
        if not grant_queue.stepped.positions:
            batches = grant_queue.drawn // per_batch
        return max(batches, fewest) * per_batch, last < usual

    def grant(self, learner: str, token: str, claimed: Spans, number: int) -> Grant:
        """Return this account's entry for a cursor record that is written in round ``number``."""
        step, positions = self.grant_queue.stepped
        per_step = positions / max(step - self.grant_queue.began.step, 1)
        if positions < self._settled:  # a commit holds the step that was made just now
            step += 1
            positions = self._settled
        return Grant(
            learner=learner,
            token=token,
            loop=self.loop,
            spans=self.held + claimed,
            since=self.opened.round,
            round=number,
            step=step,
            trained=positions - self._settled,
            per_step=per_step,
        )

    def receive(self, claimed: Spans) -> None:
        """Pass newly claimed positions to the loader, and plan a refill once half are read."""
        self.unread = ()
        self.dropped = ()
        self.held += claimed
        self.granted += size_of(claimed)
        self.grant_queue.refill_at = self.granted - size_of(claimed) // 2
        for span in claimed:
            self.highest = span[1]
            self.grant_queue.grants.put(span)
