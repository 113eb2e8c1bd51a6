"""The ``Member`` classes for a node with several ranks. Most of their calls are collective."""

import threading
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from gradientmail.diagnostics.same_batches import FirstBatches
from gradientmail.events import Event
from gradientmail.exchange.evaluations import Evaluation
from gradientmail.exchange.records import LoopState
from gradientmail.job.comparison import NodeSettings
from gradientmail.job.node import Terms
from gradientmail.learner.learner import Outlook
from gradientmail.mailbox.base import Mailbox
from gradientmail.runtime import open_sessions
from gradientmail.runtime.open_sessions import Board
from gradientmail.session.causes import HUNG_UP, UNCLOSED
from gradientmail.session.companions import Companions
from gradientmail.session.host import Host
from gradientmail.session.member import Request

if TYPE_CHECKING:
    from gradientmail.session.ranks.leader import Leader
    from gradientmail.session.ranks.rank import Rank


class FollowingMember:
    """The member on any rank but the first. It only executes the leader's commands."""

    least_samples = 0
    companions: Companions
    store: Mailbox | None = None

    def __init__(self, request: Request, rank: "Rank") -> None:
        self._rank = rank
        self.identity = frozenset({id(request.model)})
        self.board: Board | None = rank.board
        self.step = rank.step
        self.note = rank.part.note
        self.thread_id = threading.get_ident()

    def join(self) -> Terms:
        """Load the run's newest commits into this rank's part of the model."""
        terms: Terms = self._rank.meet("Session", _nothing)
        self.identity |= self._rank.part.own.identity
        self.companions = Companions(FirstBatches(self._rank.part.own, lambda *_: None))
        open_sessions.give_way_to(self.identity)
        return terms

    def count_steps(self) -> int:
        """This rank's steps."""
        return self._rank.steps

    @property
    def outlook(self) -> Outlook:
        """The state of the run as of the last synchronization, which is the same on all ranks."""
        return self._rank.outlook

    def announce(self, event: Event) -> None:
        """Do nothing, because the leader does this for the whole node."""

    def log(self, evaluations: Sequence[Evaluation]) -> None:
        """Do nothing, since only the leader's evaluations count."""

    def save(self) -> dict[str, Any]:
        """Send this rank's part of the state to the leader."""
        self._rank.meet("state_dict", _nothing)
        return {}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Receive this rank's part of the leader's state."""
        del state
        self._rank.meet("load_state_dict", _nothing)

    def note_rate_applied(self) -> None:
        """Do nothing, since the leader reports the factor for all ranks."""

    def hurry(self, signal: int) -> None:
        """Record a stop signal, which the leader collects with its next ping."""
        self._rank.part.signal = signal

    def hang_up(self) -> None:
        """Leave the cause for the leader, which records it."""
        self._rank.link.leave_note(None, HUNG_UP)

    def end_run(self, *, waits: bool = False) -> None:
        """Do nothing, because the leader does this for the whole node."""

    def stop_early(self) -> None:
        """Do nothing, because the leader does this for the whole node."""

    def compare(self, settings: NodeSettings) -> None:
        """Do nothing, because the leader does this for the whole node."""

    def report_loop(self, state: LoopState) -> None:
        """Do nothing, because the leader does this for the whole node."""

    def await_others(self, least_progress: float) -> None:
        """Do nothing, because the leader does this for the whole node."""

    def check_closable(self) -> None:
        """Do nothing, since a follower waits for no thread of its own."""

    def close(self) -> None:
        """Take part in the leader's last rounds."""
        self._rank.meet("close", _nothing)

    def abort(self, error: BaseException | None, *, never_closed: bool = False) -> None:
        """Disconnect. The other ranks report ``error`` as the reason."""
        if never_closed:
            self._rank.link.leave_note(None, UNCLOSED)
        self._rank.leave(error)
        self._rank.release_model()

    def check_lease(self) -> None:
        """Do nothing, since the leader holds the lease."""


class LeadingMember:
    """The member on the first rank. It runs a ``Host`` on the parameters of all ranks."""

    least_samples = 0
    companions: Companions

    def __init__(self, request: Request, rank: "Leader") -> None:
        self._rank = rank
        self._host = Host(request, rank)
        self.board: Board | None = rank.board
        self.step = rank.step
        self.note = rank.part.note
        self.thread_id = threading.get_ident()
        self.identity = self._host.identity
        self.store = self._host.store

    def join(self) -> Terms:
        """Create the run, or load its newest commits into the models of all ranks."""
        terms = self._rank.meet("Session", self._lead)
        self.identity = self._host.identity
        self.store = self._host.store
        self.companions = self._host.companions
        return terms

    def _lead(self) -> Terms:
        terms = self._host.join()
        self._rank.lead(self._host.learner, self._host.withdraw)
        return terms

    def count_steps(self) -> int:
        """This rank's steps."""
        return self._rank.steps

    @property
    def outlook(self) -> Outlook:
        """The state of the run as of the last synchronization, which is the same on all ranks."""
        return self._rank.outlook

    def announce(self, event: Event) -> None:
        """Send an event to the callbacks."""
        self._host.announce(event)

    def log(self, evaluations: Sequence[Evaluation]) -> None:
        """Store evaluations. Not a collective call."""
        self._host.log(evaluations)

    def save(self) -> dict[str, Any]:
        """Gather the whole model's state. Returning it from ``meet`` would broadcast it."""
        state: dict[str, Any] = {}
        self._rank.meet("state_dict", lambda: state.update(self._host.save()))
        return state

    def restore(self, state: Mapping[str, Any]) -> None:
        """Resume all ranks from a saved state."""
        self._rank.meet("load_state_dict", lambda: self._host.restore(state))

    def note_rate_applied(self) -> None:
        """Report the ``rate_factor`` with each snapshot from now on."""
        self._host.note_rate_applied()

    def hurry(self, signal: int) -> None:
        """Record a stop signal. The other ranks see it at their next synchronization."""
        self._host.hurry(signal)

    def hang_up(self) -> None:
        """Record in the run that SIGHUP ends this process."""
        self._host.hang_up()

    def end_run(self, *, waits: bool = False) -> None:
        """Ask all nodes to end the run. The other ranks see it at their next synchronization."""
        self._host.end_run(waits=waits)

    def stop_early(self) -> None:
        """Record that the trainer is stopping early, before it closes the session."""
        self._host.stop_early()

    def compare(self, settings: NodeSettings) -> None:
        """From now on, warn of nodes that train with other ``settings``."""
        self._host.compare(settings)

    def report_loop(self, state: LoopState) -> None:
        """Let the next snapshots tell the other nodes of this state of the training loop."""
        self._host.report_loop(state)

    def await_others(self, least_progress: float) -> None:
        """Make ``close`` wait for the other nodes, and end the run if they leave it this far."""
        self._host.await_others(least_progress)

    def check_closable(self) -> None:
        """Raise ``RuntimeError`` if ``close`` would block forever on this thread."""
        self._host.check_closable()

    def check_lease(self) -> None:
        """Schedule a check that no other session has taken over this learner id."""
        self._host.check_lease()

    def close(self) -> None:
        """Finish this node's rounds, and leave the run."""
        self._rank.meet("close", self._host.close)

    def abort(self, error: BaseException | None, *, never_closed: bool = False) -> None:
        """Leave at once. The lease is deleted first, as ``torchrun`` kills all ranks on exit."""
        try:
            self._host.abort(error, never_closed=never_closed)
        finally:
            self._rank.leave(error)
            self._rank.release_model()


def _nothing() -> Any:
    """The ``work`` that a follower passes to ``meet``, which only the leader runs."""
