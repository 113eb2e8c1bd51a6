"""The ``Worker`` classes for a node with several ranks. Most of their calls are collective."""

import threading
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from gradientmail.features.departures.causes import HUNG_UP, Cause
from gradientmail.features.diagnostics.same_batches import FirstBatches
from gradientmail.features.job.state import RunState
from gradientmail.features.job.stop_reasons import StopReason
from gradientmail.session.data_services import DataServices
from gradientmail.session.job.job_worker import JoinResult
from gradientmail.session.main_worker import MainWorker
from gradientmail.session.worker import Ending, SessionArguments, Worker
from gradientmail.utils import open_sessions

if TYPE_CHECKING:
    from gradientmail.session.ranks.leader import Leader
    from gradientmail.session.ranks.rank import Rank


class _RankWorker(Worker):
    """The base class of the workers in a node with several ranks. It delegates to a ``Rank``."""

    least_samples = 0
    _rank: "Rank"

    @property
    def step(self) -> Callable[[int], None]:
        return self._rank.step

    @property
    def note(self) -> Callable[[Mapping[str, object]], None]:
        return self._rank.part.note

    @property
    def run_state(self) -> RunState:
        """The state of the run as of the last synchronization, which is the same on all ranks."""
        return self._rank.run_state

    def count_steps(self) -> int:
        return self._rank.steps

    def _disconnect(self, error: BaseException | None) -> None:
        self._rank.leave(error)
        self._rank.release_model()


class FollowerWorker(_RankWorker):
    """The ``Worker`` on any rank but a node's first.

    It does not use the mailbox. It reads and writes its part of the model when the first rank, the
    leader, tells it to.
    """

    def __init__(self, arguments: SessionArguments, rank: "Rank") -> None:
        self._rank = rank
        self.identity = frozenset({id(arguments.model)})
        self.broadcast = rank.broadcast
        self.thread_id = threading.get_ident()

    def join(self) -> JoinResult:
        """Load the run's newest commits into this rank's part of the model."""
        join_result: JoinResult = self._rank.run_collective("Session", _nothing)
        self.identity |= self._rank.part.own.identity
        self.data_services = DataServices(FirstBatches(self._rank.part.own, lambda *_: None))
        open_sessions.give_way_to(self.identity)
        return join_result

    def save(self) -> dict[str, Any]:
        """Send this rank's part of the state to the leader."""
        self._rank.run_collective("state_dict", _nothing)
        return {}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Receive this rank's part of the leader's state."""
        del state
        self._rank.run_collective("load_state_dict", _nothing)

    def await_end(self) -> bool:
        """Take part in the rounds that the leader waits for."""
        return self._rank.run_collective("end", _nothing)

    def note_stop_signal(self, signal: int) -> None:
        """Record a stop signal, which the leader collects with its next ping."""
        self._rank.part.signal = signal

    def hang_up(self) -> None:
        """Leave the cause for the leader, which records it."""
        self._rank.link.leave_note(None, HUNG_UP)

    def close(self, reason: StopReason, cause: Cause | None = None) -> Ending:
        """Take part in the leader's last rounds."""
        del reason, cause
        return self._rank.run_collective("close", _nothing)

    def abort(self, error: BaseException | None, *, unclosed: Cause | None = None) -> None:
        """Disconnect. The other ranks report ``error`` as the reason."""
        if unclosed is not None:
            self._rank.link.leave_note(None, unclosed)
        self._disconnect(error)


class LeaderWorker(_RankWorker, MainWorker):
    """The ``Worker`` on a node's first rank: a ``MainWorker`` for the parameters of all ranks."""

    def __init__(self, arguments: SessionArguments, rank: "Leader") -> None:
        super().__init__(arguments, rank)
        self._rank = rank
        self._lead = rank.lead
        self.broadcast = rank.broadcast

    @property
    def step(self) -> Callable[[int], None]:
        """The function that counts an optimizer step's samples, and syncs what is due."""
        return self._watching(self._rank.step)

    def join(self) -> JoinResult:
        """Create the run, or load its newest commits into the models of all ranks."""
        return self._rank.run_collective("Session", self._join_and_lead)

    def _join_and_lead(self) -> JoinResult:
        join_result = super().join()
        self._lead(self.learner, self.withdraw)
        return join_result

    def save(self) -> dict[str, Any]:
        """Gather the whole model's state. ``run_collective`` would broadcast it as a result."""
        state: dict[str, Any] = {}
        self._rank.run_collective("state_dict", lambda: state.update(MainWorker.save(self)))
        return state

    def restore(self, state: Mapping[str, Any]) -> None:
        """Resume all ranks from a saved state."""
        self._rank.run_collective("load_state_dict", partial(super().restore, state))

    def await_end(self) -> bool:
        """Wait for the run's end, with all ranks."""
        return self._rank.run_collective("end", super().await_end)

    def close(self, reason: StopReason, cause: Cause | None = None) -> Ending:
        """Finish this node's rounds, and leave the run."""
        return self._rank.run_collective("close", partial(super().close, reason, cause))

    def abort(self, error: BaseException | None, *, unclosed: Cause | None = None) -> None:
        """Leave at once. The lease is deleted first, as ``torchrun`` kills all ranks on exit."""
        try:
            super().abort(error, unclosed=unclosed)
        finally:
            self._disconnect(error)


def _nothing() -> Any:
    """The ``work`` that a follower passes to ``run_collective``, which only the leader runs."""
