"""Waits until this node is elected as the aggregator, and then merges and commits (closes) rounds.

It imports no framework: the backend handles tensors, the ``Exchange`` reads and writes the mailbox,
and the ``RunPoller`` polls it. Any node can take over after any commit, because the aggregator's
whole state is also in the mailbox. The exception is the outer optimizer's state, which incremental
commits do not store.
"""

from gradientmail.node.syncer.aggregation.election import Election, RoundClaim
from gradientmail.node.syncer.aggregation.outer_state import OuterStateCache
from gradientmail.node.syncer.aggregation.sweeper import Sweeper
from gradientmail.node.syncer.aggregation.term import AggregatorParts, AggregatorTerm
from gradientmail.node.syncer.commits.base import Commits
from gradientmail.node.syncer.context import Context
from gradientmail.node.syncer.own_deltas import OwnDeltas
from gradientmail.node.syncer.polling.identity import RunIdentity
from gradientmail.utils.clock import Flag

TASK = "close round"


class Aggregator:
    """The task that merges and commits rounds whenever this node is elected as the aggregator.

    Every node runs one, so that any node can take over. Used on the background thread.
    """

    def __init__(
        self,
        context: Context,
        own_deltas: OwnDeltas,
        commits: Commits,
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
            loses_momentum=not commits.stores_outer,
        )
        self._parts = AggregatorParts(
            election=election,
            own_deltas=own_deltas,
            identity=identity,
            outer_state=OuterStateCache(context, is_stored=commits.stores_outer),
            sweeper=Sweeper(context, identity),
            commits=commits,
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
                failed_round = await self._attend()
                if failed_round is not None:
                    await self._context.back_off(TASK, failed_round, self._stopping)
            self._parts.commits.yield_uplink()
            await self._parts.sweeper.wait()
        finally:
            self._parts.sweeper.cancel()
            self._parts.commits.yield_uplink()

    async def _attend(self) -> int | None:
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
            self._parts.sweeper.take_over(round_number)
        elif not self._stopping.is_set():
            self._parts.outer_state.clear()  # a follower holds no tensors for closing
        return self._term
