"""Waits for this node's turn, and then closes rounds for a term.

It imports no framework: the backend handles tensors, the exchange handles bytes, and the watch
tracks the mailbox. Any node can take over after any commit: all that the closer holds is in the
mailbox too, except for the outer state of a thin run.
"""

from gradientmail.clock import Flag
from gradientmail.syncer.closing.election import Election
from gradientmail.syncer.closing.outer_state import Holding
from gradientmail.syncer.closing.sweeping import Sweeper
from gradientmail.syncer.closing.term import Claim, Term, Tools
from gradientmail.syncer.closing.wholes import Wholes
from gradientmail.syncer.context import Context
from gradientmail.syncer.own_deltas import OwnDeltas
from gradientmail.syncer.watch.identity import RunIdentity

TASK = "close round"


class Closer:
    """Closes rounds when it is this node's turn. Used on the loop's thread."""

    def __init__(
        self, context: Context, own_deltas: OwnDeltas, identity: RunIdentity, stopping: Flag
    ) -> None:
        """``stopping`` abandons a round that is collecting, but finishes one that is committing."""
        self._context = context
        self._watch = context.watch
        self._stopping = stopping
        election = Election(
            context.learner,
            context.exchange,
            context.watch,
            context.measurements,
            context.clock,
            context.announce,
            stopping,
            loses_momentum="outer" not in context.run.storage.stored,
        )
        self._tools = Tools(
            election=election,
            own_deltas=own_deltas,
            identity=identity,
            holding=Holding(context),
            sweeper=Sweeper(context, identity),
            wholes=Wholes(context),
            stopping=self._stopping,
            first_round=context.watch.next_round,
        )
        self._term: Term | None = None

    @property
    def claim(self) -> Claim | None:
        """This node's newest claim; None while it follows."""
        return self._term.claim if self._term else None

    def release(self) -> None:
        """Release all payloads."""
        self._tools.holding.clear()

    async def run(self) -> None:
        """Close rounds until ``stopping`` is set."""
        try:
            while not self._stopping.is_set():
                if (failed := await self._attend()) is not None:
                    await self._context.back_off(TASK, failed, self._stopping)
            self._tools.wholes.cancel()
            await self._tools.sweeper.wait()
        finally:
            self._tools.sweeper.cancel()
            self._tools.wholes.cancel()

    async def _attend(self) -> int | None:
        """Follow a round, or serve a term. Report a failure, and return the number of its round."""
        number, failures = self._watch.next_round, self._context.failures
        try:
            if (term := await self._await_turn(number)) is not None:
                async with term:
                    while term.lasts:
                        number = term.claim.round
                        await term.close_round()
                        failures.worked(TASK)
                await term.hand_over()
        except Exception as error:
            failures.failed(TASK, error, number)
            return number
        failures.worked(TASK)
        return None

    async def _await_turn(self, number: int) -> Term | None:
        """The term that closes the round; None if another node has done so, or this one stops."""
        if self._term is not None and self._term.lasts:  # a failure has interrupted it
            return self._term
        self._term = None
        if (attempt := await self._tools.election.wait(number)) is not None:
            self._term = Term(self._context, self._tools, Claim(number, attempt))
            self._tools.sweeper.take_over(number)
        elif not self._stopping.is_set():
            self._tools.holding.clear()  # a follower holds no tensors for closing
        return self._term
