"""What the dealer knows of a grant queue: which positions it holds, and how many more it needs."""

import math
from typing import NamedTuple

from gradientmail.data.grant_queue import FEW_BATCHES, GrantQueue
from gradientmail.data.spans import size_of, split
from gradientmail.exchange.cursors import Chain, Grant, Spans
from gradientmail.learner.counts import Counts
from gradientmail.learner.length import ALMOST

GRANT_ROUNDS = 8
GRANT_SECONDS = 2.0
"""A grant lasts at least so long, so that claims are a small part of a node's requests."""
TURNS = 4
"""A grant also lasts while each node could claim so many times, since they must take turns."""
GROWTH = 8
"""While a node's speed is uncertain, a grant is at most so many times what it has read."""
LAST_GRANTS = 3
"""What a node has left to do is cut into so many grants, so that it ends with few unread."""


class Moment(NamedTuple):
    """A point in a run."""

    seconds: float
    round: int
    progress: float
    """0 in a run without a length."""


class Account:
    """The dealer's record of one grant queue. It is used on the loop's thread."""

    def __init__(self, grant_queue: GrantQueue, chain: Chain, loop: int, opened: Moment) -> None:
        self.grant_queue = grant_queue
        self.chain = chain
        self.loop = loop
        self.opened = opened
        self.held: Spans = ()
        """The positions whose fate is open."""
        self.unread: Spans = ()
        self.dropped: Spans = ()
        """Like ``unread``, these go back with the next record. The commits lack their steps."""
        self.granted = 0
        """The number of all positions that were granted."""
        self.highest = 0
        """The end of the last grant."""
        self._settled = 0

    def settle(self, counts: Counts, *, is_last: bool) -> None:
        """Sort out the positions whose fate is known. If this ``is_last``, that is all of them."""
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
        """Whether there is a reason to write a record."""
        if self.grant_queue.is_released:
            return bool(self.unread) or not self.held
        return self.grant_queue.drawn >= self.grant_queue.refill_at

    def wanted(self, now: Moment, claim_seconds: float, live: int) -> tuple[int, bool]:
        """The size of the next grant, and whether the run's end limits it.

        All durations are taken as multiples of the time so far, in which ``drawn`` were read.
        """
        grant_queue = self.grant_queue
        opened = self.opened
        per_batch = grant_queue.source.per_batch
        seconds = max(now.seconds - opened.seconds, 1e-9)
        turns = TURNS * live * claim_seconds / seconds
        usual = max(GRANT_ROUNDS / max(now.round - opened.round, 1), GRANT_SECONDS / seconds)
        usual = max(min(usual, GROWTH), min(turns, GROWTH * live))
        last = math.inf
        if opened.progress < now.progress < ALMOST:  # from then on, all steps are beyond the end
            last = (1 - now.progress) / (now.progress - opened.progress) / LAST_GRANTS
            if now.round - opened.round < 2:  # the progress lacks the other nodes' samples
                last /= live
        batches = math.ceil(min(usual, last) * grant_queue.stepped.positions / per_batch)
        fewest = 1 if last < usual and grant_queue.stepped.positions else FEW_BATCHES
        if not grant_queue.stepped.positions:  # the loader fills its workers, or the first step
            batches = grant_queue.drawn // per_batch
        return max(batches, fewest) * per_batch, last < usual

    def grant(self, learner: str, token: str, claimed: Spans, number: int) -> Grant:
        """This account's entry in a record of round ``number``."""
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
        """The record is written: pass ``claimed`` on, and claim again when half of it is left."""
        self.unread = ()
        self.dropped = ()
        self.held += claimed
        self.granted += size_of(claimed)
        self.grant_queue.refill_at = self.granted - size_of(claimed) // 2
        for span in claimed:
            self.highest = span[1]
            self.grant_queue.grants.put(span)
