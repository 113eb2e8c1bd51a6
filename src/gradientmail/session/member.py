"""What stands behind a ``Session``: one member of a node, chosen at joining.

A process that is a node by itself is a ``Host``. In a group of ranks, the first is a leader, which
wraps a host, and the others are followers (``group_members``).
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
    """What all ranks of a node know once it has joined."""

    learner_id: str
    algorithm: DiLoCo
    poll_interval: float
    unit: Unit | None


class Member(Protocol):
    """This process's part in a node. Used on the training thread; ``join`` comes first."""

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
        """Counts an optimizer step over so many samples, and exchanges what is due."""
        ...

    @property
    def note(self) -> Callable[[Mapping[str, object]], None]:
        """Adds metrics to the next step."""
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
        """Store evaluations, also after leaving. The ranks do not meet for that."""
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
        """Note a signal of ``stop_on``. It only sets a flag."""
        ...

    def end_run(self, *, waits: bool = False) -> None:
        """Ask all nodes to end the run. If it ``waits``, the request is stored when it returns."""
        ...

    def stop_early(self) -> None:
        """Note that the training chooses to end before the run, and will close."""
        ...

    def check_closable(self) -> None:
        """Raise ``RuntimeError`` if ``close`` would block for ever on this thread."""
        ...

    def close(self) -> None:
        """Finish this node's rounds, load the newest commit, and leave the run."""
        ...

    def abort(self, error: BaseException | None, *, never_closed: bool = False) -> None:
        """Leave at once, because of ``error``. Any thread may call it, any number of times."""
        ...

    def check_lease(self) -> None:
        """Check soon whether the learner id is still this node's. Safe on any thread."""
        ...
