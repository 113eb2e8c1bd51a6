"""The election of a round's aggregator: the node that merges and commits (closes) it.

The holder of the newest claim closes the round. An aggregator that commits a round claims the next
one at once, so it keeps the role. The other nodes wait for the round's record, and read the claims
only if it is late, or they know of no live aggregator. A node takes over if the claimant's lease is
gone or stale, or if no record has appeared within the takeover timeout, measured on its own clock.

Claims only avoid duplicate work: if two nodes close one round, the first record created counts.
"""

from enum import Enum
from typing import NamedTuple

from gradientmail.core.exchange.exchange import Exchange
from gradientmail.core.syncer import waits
from gradientmail.core.syncer.measurements import Measurements
from gradientmail.core.syncer.polling.run_poller import RunPoller
from gradientmail.events import Callback, RoundClaimed, TookOver
from gradientmail.utils.clock import Clock, Flag, wait_any, wait_or_sleep

type StoredClaim = tuple[int, str | None]
"""A claim's attempt, counted from 1, and its claimant; None if the claim names nobody."""


class RoundClaim(NamedTuple):
    """A node's claim to be a round's aggregator. ``attempt`` is 1, plus 1 for each takeover."""

    round: int
    attempt: int


class ElectionFacts(NamedTuple):
    """The inputs of ``decide``: what a node knows about who is an open round's aggregator."""

    stands_by: bool
    """Whether the run has ended for this node."""
    has_read_claims: bool
    holds_claim: bool
    is_vacant: bool
    """Whether the round has no claim, and this node expects no other node to make one."""
    aggregator_lives: bool
    """Whether the claimant, or else the last known aggregator, holds a lease."""
    waited: float
    """The seconds for which this node has waited for the round's record."""
    timeout: float


class Turn(Enum):
    """A node's role in an open round: to stand by, merge it, wait for its commit, or take over.

    The values of the two ``CLAIM`` members are the reasons that the event ``TookOver`` gives.
    """

    STAND_BY = "stand by"
    CLOSE = "close"
    FOLLOW = "follow"
    CLAIM_FOR_LEASE = "lease"
    CLAIM_FOR_SILENCE = "silence"


def decide(facts: ElectionFacts) -> Turn:
    """Return what the node must do now. It claims a round only after it has read the claims."""
    if facts.stands_by:
        return Turn.STAND_BY
    if facts.holds_claim:
        return Turn.CLOSE
    if not facts.has_read_claims:
        return Turn.FOLLOW
    if facts.is_vacant or not facts.aggregator_lives:
        return Turn.CLAIM_FOR_LEASE
    return Turn.CLAIM_FOR_SILENCE if facts.waited > facts.timeout else Turn.FOLLOW


class Election:
    """This node's part in electing the aggregator: it claims rounds, and takes over if need be.

    Used on the background thread.
    """

    def __init__(
        self,
        learner: str,
        exchange: Exchange,
        poller: RunPoller,
        measurements: Measurements,
        clock: Clock,
        emit: Callback,
        stopping: Flag,
        *,
        loses_momentum: bool,
    ) -> None:
        self._learner = learner
        self._exchange = exchange
        self._poller = poller
        self._measurements = measurements
        self._clock = clock
        self._emit = emit
        self._stopping = stopping
        self._loses_momentum = loses_momentum
        """Whether a takeover resets the momentum. Its timer then runs only while the round has a
        snapshot, so that a pause in training does not trigger it."""
        self._has_just_joined = True
        """Whether this node has not read any claims yet."""
        self._aggregator: str | None = None
        """The learner that this node expects to close rounds; None while unknown."""

    async def claim_next(self, round_number: int) -> bool:
        """Claim the round after this node's own commit. Return whether this node must close it."""
        if not await self._exchange.claim(round_number, 1, self._learner):
            return False
        self._aggregator = self._learner
        self._emit(RoundClaimed(round=round_number, claim=1))
        return True

    def expect(self, aggregator: str) -> None:
        """Expect that node to close the next rounds, without reading the claims."""
        self._aggregator = aggregator

    async def wait(self, round_number: int) -> int | None:
        """Wait until this node must close the round, and return the attempt of its claim.

        Returns None if another node commits the round meanwhile, or this one leaves or stands by.
        """
        began = self._clock.now()
        # In two cases this node reads the claims at once, and claims the round if nobody has: it
        # has just joined, or it closed the last round and has not claimed this one.
        may_be_vacant = self._has_just_joined or self._aggregator == self._learner
        has_read_claims = may_be_vacant
        self._has_just_joined = False
        claim = await self._exchange.last_claim(round_number) if has_read_claims else None
        while self._poller.next_round == round_number and not self._stopping.is_set():
            changed = self._poller.changed.next
            attempt, aggregator = claim or (0, self._aggregator)
            facts = ElectionFacts(
                stands_by=self._poller.stands_by,
                has_read_claims=has_read_claims,
                holds_claim=claim is not None and aggregator == self._learner,
                is_vacant=may_be_vacant and claim is None,
                aggregator_lives=self._poller.roster.lives(aggregator),
                waited=self._clock.now() - began,
                timeout=self._timeout(),
            )
            turn = decide(facts)
            if turn is Turn.STAND_BY:
                await wait_any(changed, self._stopping)
                return None
            self._aggregator = aggregator
            if turn is Turn.CLOSE:
                self._emit(RoundClaimed(round=round_number, claim=attempt))
                return attempt
            if turn is not Turn.FOLLOW:
                newest, is_own = await self._take_over(round_number, claim, turn, began)
                if is_own and newest is not None:
                    return newest[0]
                if newest != claim:  # another node took over, so the timeout starts again
                    claim = newest
                    began = self._clock.now()
                    continue
            pause = self._poller.poll if self._should_read_claims() else self._poller.until_late
            if claim is not None:  # no need to poll: the poller signals a lost lease
                pause = max(pause, began + self._timeout() - self._clock.now())
            is_idle = self._loses_momentum and not self._poller.snapshots.of(round_number)
            await wait_or_sleep(self._clock, pause, changed, self._stopping)
            if is_idle:
                began = self._clock.now()
            if (
                self._poller.next_round == round_number
                and claim is None
                and self._should_read_claims()
            ):
                claim = await self._exchange.last_claim(round_number)
                has_read_claims = True
        return None

    def _should_read_claims(self) -> bool:
        """Whether the role may have changed hands. A node that does not train always expects it."""
        roster = self._poller.roster
        is_late = self._clock.now() >= self._poller.late_at
        return is_late or not roster.trains or not roster.lives(self._aggregator)

    def _timeout(self) -> float:
        return waits.takeover(self._measurements.slowest())

    async def _take_over(
        self, round_number: int, claim: StoredClaim | None, turn: Turn, began: float
    ) -> tuple[StoredClaim | None, bool]:
        """Recheck the leases and claims, then try to claim the round.

        Returns the newest claim, and whether this node made it. The leases are listed again because
        the claimant may have joined after the last listing.
        """
        previous = self._aggregator
        if turn is Turn.CLAIM_FOR_LEASE and previous not in (None, self._learner):
            await self._poller.refresh_leases()
            if self._poller.roster.lives(previous):
                return claim, False
        newest = await self._exchange.last_claim(round_number)
        if newest != claim or self._poller.next_round != round_number:
            return newest, False
        attempt = 1 if claim is None else claim[0] + 1
        if not await self._exchange.claim(round_number, attempt, self._learner):
            return await self._exchange.last_claim(round_number), False
        if previous is None or previous == self._learner:
            self._emit(RoundClaimed(round=round_number, claim=attempt))
        else:
            waited = self._clock.now() - began
            event = TookOver(
                round=round_number, previous=previous, reason=turn.value, after_seconds=waited
            )
            self._emit(event)
        self._aggregator = self._learner
        return (attempt, self._learner), True
