"""``Member``, the interface to which a ``Session`` delegates its calls.

A single-process node uses a ``Host``. In a group of ranks, the first uses a ``LeadingMember``,
which wraps a host, and the others use a ``FollowingMember`` (``group_members.py``).
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.events import Callback, Event
from gradientmail.exchange.evaluations import Evaluation
from gradientmail.exchange.records import Unit
from gradientmail.learner.learner import Outlook
from gradientmail.mailbox.base import Mailbox
from gradientmail.runtime.open_sessions import Board
from gradientmail.session.companions import Companions
from gradientmail.syncer.creating import Counting


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """The arguments of a ``Session``. The host checks them, so that all ranks raise together."""

    model: object
    mailbox: Mailbox | str | Path
    algorithm: DiLoCo | None
    buffers: str | None
    """None follows an existing run, and lets a new one average batch norm's statistics."""
    counting: Counting
    names: Mapping[int, str]
    """By ``id``, the names that a trainer has for parameters outside the model."""
    callbacks: tuple[Callback, ...]
    options: Mapping[str, object]
    """The arguments that become the node's ``Settings``, by name."""


class Terms(NamedTuple):
    """The result of joining, which every rank of a node receives."""

    learner_id: str
    algorithm: DiLoCo
    poll_interval: float
    unit: Unit | None


class Member(Protocol):
    """This process's role in a node. Used on the training thread; call ``join`` first."""

    identity: frozenset[int]
    """The ``id`` of the model and of each parameter."""
    store: Mailbox | None
    """The mailbox, if this process uses it."""
    companions: Companions
    board: Board | None
    thread_id: int
    """The thread that has made the session."""
    least_samples: int
    """The fewest samples that a step may have in this process."""

    def join(self) -> Terms:
        """Create the run, or load its newest commits into the model."""
        ...

    @property
    def step(self) -> Callable[[int], None]:
        """The function that counts an optimizer step's samples, and syncs what is due."""
        ...

    @property
    def note(self) -> Callable[[Mapping[str, object]], None]:
        """The function that adds metrics to the next step."""
        ...

    def count_steps(self) -> int:
        """A number that grows with each step in this process."""
        ...

    @property
    def outlook(self) -> Outlook:
        """The state of the run that a training loop may act on."""
        ...

    def announce(self, event: Event) -> None:
        """Send an event to the node's callbacks. On any rank but the first, it does nothing."""
        ...

    def log(self, evaluations: Sequence[Evaluation]) -> None:
        """Store evaluations, even after leaving. Not a collective call."""
        ...

    def save(self) -> dict[str, Any]:
        """The state for ``Session.state_dict``."""
        ...

    def restore(self, state: Mapping[str, Any]) -> None:
        """Resume from a saved state."""
        ...

    def note_rate_applied(self) -> None:
        """Note that the training loop multiplies its learning rate by the ``rate_factor``."""
        ...

    def hurry(self, signal: int) -> None:
        """Record a ``stop_on`` signal. It only sets a flag, so a signal handler may call it."""
        ...

    def end_run(self, *, waits: bool = False) -> None:
        """Ask all nodes to end the run. If it ``waits``, the request is stored when it returns."""
        ...

    def stop_early(self) -> None:
        """Record that the trainer is stopping early, before it closes the session."""
        ...

    def check_closable(self) -> None:
        """Raise ``RuntimeError`` if ``close`` would block forever on this thread."""
        ...

    def close(self) -> None:
        """Finish this node's rounds, load the newest commit, and leave the run."""
        ...

    def abort(self, error: BaseException | None, *, never_closed: bool = False) -> None:
        """Leave at once, because of ``error``. Any thread may call it, any number of times."""
        ...

    def check_lease(self) -> None:
        """Schedule a check that no other session has taken over this learner id. Thread-safe."""
        ...
