"""Waits until this node is elected as the aggregator, and then merges and commits (closes) rounds.

It imports no framework: the backend handles tensors, the ``Exchange`` reads and writes the mailbox,
and the ``RunPoller`` polls it. Any node can take over after any commit, because the aggregator's
whole state is also in the mailbox.

An aggregator's *term* is the rounds that one node commits in a row, and its work between them.
"""

from typing import NamedTuple

from gradientmail.core.syncer.aggregation.cleaner import Cleaner
from gradientmail.core.syncer.aggregation.election import Election, RoundClaim
from gradientmail.core.syncer.aggregation.outer_state import OuterStateCache
from gradientmail.core.syncer.aggregation.pipeline import Pipeline
from gradientmail.core.syncer.aggregation.quorum import SnapshotWaiter
from gradientmail.core.syncer.aggregation.round_record import CollectedRound
from gradientmail.core.syncer.context import Context
from gradientmail.core.syncer.plugins import HandOver, Plugins
from gradientmail.core.syncer.polling.identity import RunIdentity
from gradientmail.core.syncer.round import Commit, RoundParts
from gradientmail.utils.clock import Flag


class AggregatorParts(NamedTuple):
    """The components that an ``Aggregator`` keeps, and gives to each of its terms."""

    election: Election
    identity: RunIdentity
    outer_state: OuterStateCache
    cleaner: Cleaner
    plugins: Plugins
    stopping: Flag
    first_round: int
    """The round that was open when this node joined."""


class AggregatorTerm:
    """One node's time as the aggregator: it commits rounds for as long as it holds the claim.

    Leaving ``async with term`` drops the work on later rounds, and after a failure the term may be
    entered again while it ``lasts``. Used on the background thread.
    """

    def __init__(self, context: Context, parts: AggregatorParts, claim: RoundClaim) -> None:
        self._context = context
        self._poller = context.poller
        self._parts = parts
        self.claim = claim
        pacing = parts.plugins.pacing(context, claim)
        self._choose_hand_over = parts.plugins.resignation(context, claim)
        waiter = SnapshotWaiter(
            context,
            expected=pacing.expected,
            stopping=parts.stopping,
            first_round=parts.first_round,
        )
        round_parts = RoundParts(
            waiter,
            pacing,
            parts.outer_state,
            parts.identity,
            parts.plugins,
        )
        self._pipeline = Pipeline(context, round_parts)
        self._handover: tuple[HandOver, CollectedRound] | None = None
        """Once this node has resigned, how it passes the role on, and the term's last round."""

    @property
    def lasts(self) -> bool:
        """Whether this node has claimed the open round, and is not leaving."""
        is_leaving = self._parts.stopping.is_set() or self._poller.stands_by
        return self.claim.round == self._poller.next_round and not is_leaving

    async def __aenter__(self) -> None:
        """Begin the term. Nothing is done ahead before the first commit."""

    async def __aexit__(self, *_: object) -> None:
        """Tell the publisher that another node may merge its deltas, and drop the next rounds."""
        if self._context.own_deltas.is_aggregator:
            self._context.own_deltas.is_aggregator = False
            self._poller.changed.set()
        await self._pipeline.abandon()

    async def close_round(self) -> None:
        """Commit the claimed round, unless another node does so first or this one stops."""
        if self._poller.commit_log.blocked is not None:  # the poller reports that
            self._poller.seek("aggregator", None)
            await self._poller.wait_past(self.claim.round, 0.0, self._parts.stopping)
        elif commit := await self._pipeline.close(self.claim):
            await self._after_commit(commit)

    async def _after_commit(self, commit: Commit) -> None:
        """Claim the next round and collect garbage, unless another node should take over."""
        parts = self._parts
        record, theta, collected = commit
        hand_over = self._choose_hand_over(record, collected.collector)
        if hand_over is not None:
            _resign(parts.plugins)
            self._handover = hand_over, collected
            return
        for note_commit in parts.plugins.after_commit:
            note_commit(record, theta)
        if await parts.election.claim_next(record.round + 1):
            self.claim = RoundClaim(record.round + 1, attempt=1)
            self._context.own_deltas.is_aggregator = True
        await parts.cleaner.begin(collected)

    async def hand_over(self) -> None:
        """After the term, pass the role on if this node has resigned it."""
        if self._handover is not None:
            hand_over, collected = self._handover
            if claimant := await hand_over():
                self._parts.election.expect(claimant)
            await self._parts.cleaner.begin(collected)


def _resign(plugins: Plugins) -> None:
    for resign in plugins.on_resign:
        resign()


TASK = "close round"


class Aggregator:
    """The task that merges and commits rounds whenever this node is elected as the aggregator.

    Every node runs one, so that any node can take over. Used on the background thread.
    """

    def __init__(
        self,
        context: Context,
        plugins: Plugins,
        identity: RunIdentity,
        stopping: Flag,
    ) -> None:
        """``stopping`` abandons a round that is collecting, but finishes one that is committing."""
        self._context = context
        self._poller = context.poller
        self._stopping = stopping
        election = Election(
            context.learner,
            context.exchange,
            context.poller,
            context.measurements,
            context.clock,
            context.emit,
            stopping,
            loses_momentum="outer" not in context.run.storage.stored,
        )
        self._parts = AggregatorParts(
            election=election,
            identity=identity,
            outer_state=OuterStateCache(context),
            cleaner=Cleaner(context, identity, plugins),
            plugins=plugins,
            stopping=self._stopping,
            first_round=context.poller.next_round,
        )
        self._term: AggregatorTerm | None = None

    @property
    def claim(self) -> RoundClaim | None:
        """This node's newest claim; None while it follows."""
        return self._term.claim if self._term else None

    def release(self) -> None:
        """Release all payloads, also those of a round that an abrupt end has left unfinished."""
        self._term = None
        self._parts.outer_state.clear()

    async def run(self) -> None:
        """Close rounds until ``stopping`` is set."""
        try:
            while not self._stopping.is_set():
                failed_round = await self._follow_or_close()
                if failed_round is not None:
                    await self._context.back_off(TASK, failed_round, self._stopping)
            _resign(self._parts.plugins)
            await self._parts.cleaner.wait()
        finally:
            self._parts.cleaner.cancel()
            _resign(self._parts.plugins)

    async def _follow_or_close(self) -> int | None:
        """Follow a round, or serve a term as aggregator. Report a failure, and return its round."""
        round_number = self._poller.next_round
        failures = self._context.failures
        try:
            term = await self._await_turn(round_number)
            if term is not None:
                async with term:
                    while term.lasts:
                        round_number = term.claim.round
                        await term.close_round()
                        failures.worked(TASK)
                await term.hand_over()
        except Exception as error:
            failures.failed(TASK, error, round_number)
            return round_number
        failures.worked(TASK)
        return None

    async def _await_turn(self, round_number: int) -> AggregatorTerm | None:
        """Return the term that closes the round; None if it is committed or this node stops."""
        if self._term is not None and self._term.lasts:  # a failure has interrupted it
            return self._term
        self._term = None
        attempt = await self._parts.election.wait(round_number)
        if attempt is not None:
            self._term = AggregatorTerm(
                self._context, self._parts, RoundClaim(round_number, attempt)
            )
            self._parts.cleaner.take_over(round_number)
        elif not self._stopping.is_set():
            self._parts.outer_state.clear()  # a follower holds no tensors for closing
        return self._term
