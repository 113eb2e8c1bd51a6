"""``Follower``: any rank of a node but the first, which it lets read and write its parameters."""

from collections.abc import Callable
from contextlib import suppress

from gradientmail.errors import SessionClosed
from gradientmail.features.job.state import RunState
from gradientmail.session.ranks.link import Link, portable
from gradientmail.session.ranks.part import Order, Part
from gradientmail.session.ranks.rank import CollectiveEnd, CollectiveStart, JointCall, Rank, Skip
from gradientmail.session.ranks.rendezvous import TOGETHER


class Follower(Rank):
    """Any rank of a node but the first, which is the leader.

    It counts steps, runs the leader's remote calls (``Order``), and never uses the mailbox. A
    background thread sends and receives its pieces of the model.
    """

    def __init__(self, link: Link, part: Part) -> None:
        super().__init__(link, part)
        self._samples = 0
        self._rank = link.members.ranks[link.index]
        self._leader = link.members.ranks[0]
        link.start(self._serve)

    def step(self, samples: int) -> None:
        """Count the step. If a collective call is due at it, wait for the leader's message."""
        self._samples += samples
        self.steps += 1
        self._steps_left -= 1
        if self._steps_left <= 0:
            self.run_collective("step", lambda: None)

    def _attend(self, call: JointCall, work: Callable[[], object]) -> CollectiveEnd:
        del work  # only the leader runs it
        channel = self.link.training
        awaited = f"rank {self._leader} to call {call}"
        first: CollectiveStart | Skip = channel.receive(awaited)
        while not isinstance(first, CollectiveStart):
            if call == "step":
                channel.expect()
                steps, run_state_fields = first
                return CollectiveEnd(call, RunState(*run_state_fields), steps, unused=[])
            first = channel.receive(awaited)  # ignore a Skip sent early for the next step
        if first.call != call:
            raise RuntimeError(
                f"rank {self._rank} called {call} where rank {self._leader} called {first.call}. "
                + TOGETHER
            )
        ending = self._follow_orders()
        self.part.forget(ending.unused)
        with suppress(SessionClosed):  # this call is complete; the next one will raise
            if ending.is_confirmed:
                channel.answer(None)
                channel.receive("the other ranks to answer")
            channel.expect()
        return ending

    def _follow_orders(self) -> CollectiveEnd:
        """Run orders until the collective call ends, however long the leader awaits a commit."""
        channel = self.link.training
        self.part.reshard()
        channel.answer(self._samples)
        self._samples = 0
        while True:
            message = channel.receive(awaited=None)
            if not isinstance(message, Order):
                return message
            try:
                answer = self._carry_out(message)
            except Exception as error:  # sent to the leader, which makes every rank raise it
                answer = portable(error, self._rank)
            channel.answer(answer)

    def _serve(self) -> None:
        channel = self.link.background
        try:
            while order := channel.receive(f"a heartbeat from rank {self._leader}"):
                channel.answer(self._carry_out(order))
            self.link.parting = True
            channel.answer(None)
        except Exception as error:  # the next collective call reports it, on every rank
            self.link.fail(error)

    def _carry_out(self, order: Order) -> object:
        self.part.forget(order.unused)
        return order.method(self.part, *order.arguments)
