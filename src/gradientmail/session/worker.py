"""``Worker``, the base class to which a ``Session`` delegates its calls.

A single-process node uses a ``MainWorker``. In a group of ranks, the first uses its subclass
``LeaderWorker``, and the others use a ``FollowerWorker`` (``rank_workers.py``).
"""

from abc import abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.errors import TrainingIncomplete
from gradientmail.events import Callback
from gradientmail.features.admission.admission import Intent, Statement
from gradientmail.features.departures.causes import Cause
from gradientmail.features.job.stop_reasons import StopReason
from gradientmail.features.metrics.evaluations import Evaluation
from gradientmail.mailbox.base import Mailbox
from gradientmail.node.arguments import Binding
from gradientmail.node.counting import Counting
from gradientmail.session.data_services import DataServices
from gradientmail.session.job.job_worker import JobWorker, JoinResult

NOTHING_SAVED: Mapping[str, Any] = MappingProxyType({})
"""Stands for the empty state that a session with an optimizer saves once it has closed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionArguments:
    """The arguments that the user has passed to ``Session``, not all of them validated yet.

    The ``MainWorker`` validates them while it joins, so that all ranks raise an error together.
    """

    model: object
    mailbox: Mailbox | str | Path
    algorithm: DiLoCo | None
    binding: Binding
    counting: Counting
    callbacks: tuple[Callback, ...]
    options: Mapping[str, object]
    """The arguments that become the node's ``Settings``, by name."""
    intent: Intent
    statement: Statement = field(default_factory=Statement)


class Ending(NamedTuple):
    """What closing has left in the model, and the error to raise if the job has failed."""

    holds_commit: bool
    failure: TrainingIncomplete | None


class Worker(JobWorker):
    """Carries out a ``Session``'s calls in one process of a node: join, step, save and leave.

    Use it on the training thread, and call ``join`` first. The methods that are not abstract do
    nothing except on the first rank.
    """

    identity: frozenset[int]
    """The ``id`` of the model and of each parameter."""
    data_services: DataServices
    thread_id: int
    """The thread that has made the session."""
    least_samples: int
    """The fewest samples that a step may have in this process."""

    @abstractmethod
    def join(self) -> JoinResult:
        """Create the run, or load its newest commits into the model."""

    @abstractmethod
    def count_steps(self) -> int:
        """A number that grows with each step in this process."""

    def log(self, evaluations: Sequence[Evaluation]) -> None:
        """Store evaluations, even after leaving. Not a collective call."""

    @abstractmethod
    def save(self) -> dict[str, Any]:
        """The state for ``Session.state_dict``."""

    @abstractmethod
    def restore(self, state: Mapping[str, Any]) -> None:
        """Resume from a saved state, unless the first rank's is ``NOTHING_SAVED``."""

    def note_rate_applied(self, *, is_applied: bool = True) -> None:
        """Note whether the training loop multiplies its learning rate by the ``rate_factor``."""

    @abstractmethod
    def note_stop_signal(self, signal: int) -> None:
        """Record a ``stop_on`` signal. It only sets a flag, so a signal handler may call it."""

    @abstractmethod
    def hang_up(self) -> None:
        """Record in the run that SIGHUP ends this process. Returns within about two seconds."""

    def check_closable(self) -> None:
        """Raise ``RuntimeError`` if ``close`` would block forever on this thread."""

    @abstractmethod
    def close(self, reason: StopReason, cause: Cause | None = None) -> Ending:
        """Finish this node's rounds, and leave the run.

        ``reason`` is as in ``JobNode.finish``. ``cause`` is recorded if the script has left.
        """

    @abstractmethod
    def abort(self, error: BaseException | None, *, unclosed: Cause | None = None) -> None:
        """Leave at once, because of ``error``. Any thread may call it, any number of times.

        ``unclosed`` is the cause if the program exits with the session open, and without an error.
        """

    def check_lease(self) -> None:
        """Schedule a check that no other session has taken over this learner id. Thread-safe."""
