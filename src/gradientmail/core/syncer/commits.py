"""The interface between the rounds and a run's kind of commit: full or incremental."""

from collections.abc import Mapping
from typing import NamedTuple, Protocol

from gradientmail.core.exchange.records import RoundRecord, Update
from gradientmail.core.exchange.sealing import Payload, PayloadBuffer, Sealed
from gradientmail.core.learner.shared_state import Outgoing
from gradientmail.features.recipes.base import Choice, Measured


class ComputedStep(NamedTuple):
    """The result of a round's merge and outer step, before it is stored."""

    payloads: Mapping[str, PayloadBuffer]
    """The commit's payloads by name: ``theta``, ``outer``, and in some runs ``update``."""
    clamped: tuple[str, ...]
    """The tensors that were clamped to the range of their dtype."""
    cosine: float | None
    """The mean cosine between the deltas. This field and those below go into the record."""
    momentum: float | None
    without_momentum: bool
    choice: Choice
    measured: Measured


class StoredStep(NamedTuple):
    """The result of an outer step once it is stored: the payloads that the round's record names.

    Other nodes can rebuild ``theta`` from them and the earlier commits.
    """

    theta: Payload
    outer: Payload
    update: Update | None
    whole: int = 0
    """As in ``RoundRecord``."""


class SentDelta(NamedTuple):
    """A snapshot's pseudo-gradient (delta), either uploaded or kept for this node's own merge."""

    payload: Payload
    is_held_back: bool = False
    """Whether it was not uploaded, since this node will merge it itself."""


class Commits(Protocol):
    """The interface for uploading a node's pseudo-gradients (deltas) and its commits.

    ``WholeCommits`` implements it for full commits, and ``ThinCommits`` for incremental ones. Used
    on the background thread.
    """

    @property
    def stores_outer(self) -> bool:
        """Whether the mailbox has the outer state. If not, a takeover resets the momentum."""
        ...

    @property
    def holds_back_finals(self) -> bool:
        """Whether this node, as the aggregator, would merge its final deltas without an upload."""
        ...

    async def before_snapshot(self, *, final: bool) -> None:
        """Upload the deltas that were held back, unless the next one would be held back too."""
        ...

    async def send_delta(self, outgoing: Outgoing, sealed: Sealed, *, is_finite: bool) -> SentDelta:
        """Make one attempt to put a delta where the round's aggregator finds it."""
        ...

    async def store(self, round_number: int, step: ComputedStep) -> StoredStep:
        """Upload all that must be in the mailbox before the round's record."""
        ...

    def after_commit(self, record: RoundRecord, theta: Payload, *, is_ending: bool) -> None:
        """Start the uploads that no round waits for. ``is_ending`` means that a learner flushes."""
        ...

    def yield_uplink(self) -> None:
        """Cancel the uploads of ``after_commit``, since something more urgent needs the link."""
        ...
