"""The ``Member`` classes for a node with several ranks. Most of their calls are collective."""

import threading
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from gradientmail.node.causes import HUNG_UP, UNCLOSED
from gradientmail.node.diagnostics.same_batches import FirstBatches
from gradientmail.node.learner.learner import Outlook
from gradientmail.session.data_services import Companions
from gradientmail.session.job.job_worker import Terms
from gradientmail.session.main_worker import Host
from gradientmail.session.worker import Member, Request
from gradientmail.utils import open_sessions

if TYPE_CHECKING:
    from gradientmail.session.ranks.leader import Leader
    from gradientmail.session.ranks.rank import Rank


class _RankMember(Member):
    """What all ranks of a process group do alike."""

    least_samples = 0
    _rank: "Rank"

    @property
    def step(self) -> Callable[[int], None]:
        return self._rank.step

    @property
    def note(self) -> Callable[[Mapping[str, object]], None]:
        return self._rank.part.note

    @property
    def outlook(self) -> Outlook:
        """The state of the run as of the last synchronization, which is the same on all ranks."""
        return self._rank.outlook

    def count_steps(self) -> int:
        return self._rank.steps

    def _disconnect(self, error: BaseException | None) -> None:
        self._rank.leave(error)
        self._rank.release_model()


class FollowingMember(_RankMember):
    """The member on any rank but the first. It only executes the leader's commands."""

    def __init__(self, request: Request, rank: "Rank") -> None:
        self._rank = rank
        self.identity = frozenset({id(request.model)})
        self.board = rank.board
        self.thread_id = threading.get_ident()

    def join(self) -> Terms:
        """Load the run's newest commits into this rank's part of the model."""
        terms: Terms = self._rank.meet("Session", _nothing)
        self.identity |= self._rank.part.own.identity
        self.companions = Companions(FirstBatches(self._rank.part.own, lambda *_: None))
        open_sessions.give_way_to(self.identity)
        return terms

    def save(self) -> dict[str, Any]:
        """Send this rank's part of the state to the leader."""
        self._rank.meet("state_dict", _nothing)
        return {}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Receive this rank's part of the leader's state."""
        del state
        self._rank.meet("load_state_dict", _nothing)

    def hurry(self, signal: int) -> None:
        """Record a stop signal, which the leader collects with its next ping."""
        self._rank.part.signal = signal

    def hang_up(self) -> None:
        """Leave the cause for the leader, which records it."""
        self._rank.link.leave_note(None, HUNG_UP)

    def close(self) -> None:
        """Take part in the leader's last rounds."""
        self._rank.meet("close", _nothing)

    def abort(self, error: BaseException | None, *, never_closed: bool = False) -> None:
        """Disconnect. The other ranks report ``error`` as the reason."""
        if never_closed:
            self._rank.link.leave_note(None, UNCLOSED)
        self._disconnect(error)


class LeadingMember(_RankMember, Host):
    """The member on the first rank: a ``Host`` for the parameters of all ranks."""

    def __init__(self, request: Request, rank: "Leader") -> None:
        super().__init__(request, rank)
        self._rank = rank
        self._lead = rank.lead
        self.board = rank.board

    def join(self) -> Terms:
        """Create the run, or load its newest commits into the models of all ranks."""
        return self._rank.meet("Session", self._join_and_lead)

    def _join_and_lead(self) -> Terms:
        terms = super().join()
        self._lead(self.learner, self.withdraw)
        return terms

    def save(self) -> dict[str, Any]:
        """Gather the whole model's state. Returning it from ``meet`` would broadcast it."""
        state: dict[str, Any] = {}
        self._rank.meet("state_dict", lambda: state.update(Host.save(self)))
        return state

    def restore(self, state: Mapping[str, Any]) -> None:
        """Resume all ranks from a saved state."""
        self._rank.meet("load_state_dict", partial(super().restore, state))

    def close(self) -> None:
        """Finish this node's rounds, and leave the run."""
        self._rank.meet("close", super().close)

    def abort(self, error: BaseException | None, *, never_closed: bool = False) -> None:
        """Leave at once. The lease is deleted first, as ``torchrun`` kills all ranks on exit."""
        try:
            super().abort(error, never_closed=never_closed)
        finally:
            self._disconnect(error)


def _nothing() -> Any:
    """The ``work`` that a follower passes to ``meet``, which only the leader runs."""
