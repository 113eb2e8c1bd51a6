"""Tracks the data positions that one loader holds, and decides how many to claim next."""

import math
from typing import NamedTuple

from gradientmail.features.job.ledger import ALMOST
from gradientmail.features.job.trail import Trail
from gradientmail.features.sharding.cursors import Chain, Grant
from gradientmail.features.sharding.grant_queue import FEW_BATCHES, GrantQueue
from gradientmail.utils.spans import Spans, common, size_of, union

GRANT_ROUNDS = 8
GRANT_SECONDS = 2.0
"""A grant lasts at least this long, so that claims are a small part of a node's requests."""
TURNS = 4
"""A grant also lasts long enough for each node to claim this many times, as claims are serial."""
GROWTH = 8
"""While a node's throughput is uncertain, a grant is at most this many times what it has read."""
LAST_GRANTS = 3
"""A node's remaining work is split into this many grants, so that the nodes end together."""


class RunPoint(NamedTuple):
    """A point in a run, measured in seconds, rounds and progress."""

    seconds: float
    round: int
    progress: float
    """0 in a run without a length."""


class Account:
    """The ``ShardCoordinator``'s record of the data positions granted to one loader.

    It sizes the next grant by the loader's throughput. Used on the background thread.
    """

    def __init__(self, grant_queue: GrantQueue, chain: Chain, loop: int, opened: RunPoint) -> None:
        self.grant_queue = grant_queue
        self.chain = chain
        self.loop = loop
        self.opened = opened
        self.held: Spans = ()
        """The positions in this account's grant, as of its last cursor record."""
        self.granted = 0
        """The total number of positions granted so far."""
        self.highest = 0
        """The end of the last grant."""
        self.others: tuple[Grant, ...] = ()
        """The other grants in that record."""
        self.has_closed = False
        """Whether that record was written after the loader was released."""
        self.is_succeeded = False
        """Whether the account of a later loader has taken over the grant."""

    def kept(self, trail: Trail) -> Spans:
        """Return the positions that the node has yet to train on, or to get into every fragment."""
        grant_queue = self.grant_queue
        untrained = (
            () if grant_queue.is_released else (*grant_queue.waiting.copy(), *grant_queue.taken)
        )
        return union(untrained + trail.spans(grant_queue.cursor))

    def is_due(self, trail: Trail) -> bool:
        """Whether to write a cursor record, either to claim more positions or to return some."""
        grant_queue = self.grant_queue
        if self.is_succeeded:
            return True
        if grant_queue.is_released:
            return not (self.has_closed and common(self.held, self.kept(trail)))
        if grant_queue.take_overs:
            return True
        is_all_given = grant_queue.bounds is not None and grant_queue.bounds.is_all_given
        return grant_queue.drawn >= grant_queue.refill_at and not is_all_given

    def wanted(self, now: RunPoint, claim_seconds: float, live: int) -> int:
        """Return the size of the next grant.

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
        if opened.progress < now.progress < ALMOST:
            last = (1 - now.progress) / (now.progress - opened.progress) / LAST_GRANTS
            if now.round - opened.round < 2:  # the progress lacks the other nodes' samples
                last /= live
            last = max(last, turns)  # or the node would wait for its claims
        batches = math.ceil(min(usual, last) * grant_queue.stepped / per_batch)
        fewest = 1 if last < usual and grant_queue.stepped else FEW_BATCHES
        # no step is complete yet, as while the loader's workers prefetch
        if not grant_queue.stepped:
            batches = grant_queue.drawn // per_batch
        if grant_queue.source.epoch is not None:  # so that the nodes end each epoch together
            batches = min(batches, grant_queue.source.pass_positions // (per_batch * TURNS * live))
        return max(batches, fewest) * per_batch

    def receive(self, claimed: Spans) -> None:
        """Pass newly claimed positions to the loader, and plan a refill once half are read."""
        self.granted += size_of(claimed)
        self.grant_queue.refill_at = self.granted - size_of(claimed) // 2
        for span in claimed:
            self.highest = span[1]
            self.grant_queue.waiting.append(span)
