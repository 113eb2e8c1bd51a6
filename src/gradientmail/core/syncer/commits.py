"""``Commits``: what a round uploads. By default, every pseudo-gradient and payload."""

from collections.abc import Awaitable, Mapping
from functools import partial
from typing import NamedTuple

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.records import Fields, RoundRecord, Update
from gradientmail.core.exchange.sealing import Payload, PayloadBuffer, Sealed
from gradientmail.core.learner.shared_state import Outgoing
from gradientmail.core.syncer.context import Context
from gradientmail.core.syncer.own_deltas import OwnDeltas
from gradientmail.utils.daemon_calls import all_ended


class ComputedStep(NamedTuple):
    """The result of a round's merge and outer step, before it is stored."""

    payloads: Mapping[str, PayloadBuffer]
    """The commit's payloads by name: ``theta``, ``outer``, and in some runs ``update``."""
    clamped: tuple[str, ...]
    """The tensors that were clamped to the range of their dtype."""
    cosine: float | None
    """The mean cosine between the deltas."""
    fields: Fields
    """What the ``UpdateRule`` adds to the record."""


class StoredStep(NamedTuple):
    """The result of an outer step once it is stored: the payloads that the round's record names.

    Other nodes can rebuild ``theta`` from them and the earlier commits.
    """

    theta: Payload
    outer: Payload
    update: Update | None
    fields: Fields
    """What the ``Commits`` add to the record."""


class SentDelta(NamedTuple):
    """A snapshot's pseudo-gradient (delta), once the round's aggregator can get it."""

    payload: Payload
    fields: Fields
    """What the ``Commits`` add to the snapshot's record."""


class Commits:
    """Uploads a node's deltas, and the parameters and outer state of its commits.

    Used on the background thread.
    """

    stores_outer = True
    """Whether the mailbox has the outer state. If not, a takeover resets the momentum."""

    def __init__(self, context: Context, own_deltas: OwnDeltas) -> None:
        self._context = context
        self._own_deltas = own_deltas

    def uploads_finals(self) -> bool:
        """Whether this node uploads its final deltas even if it will merge them itself."""
        return True

    async def before_snapshot(self, *, final: bool) -> None:
        """Upload the deltas that were held back, unless the next one would be held back too."""

    async def send_delta(self, outgoing: Outgoing, sealed: Sealed, *, is_finite: bool) -> SentDelta:  # noqa: ARG002
        """Make one attempt to put a delta where the round's aggregator finds it."""
        context = self._context
        began = context.clock.now()
        payload = await context.store(sealed)
        context.measurements.uploaded(outgoing.fragment, context.clock.now() - began)
        return SentDelta(payload, {})

    def release_before(self, open_round: int) -> None:
        """Release this node's deltas of the rounds that have closed."""
        self._own_deltas.release_before(open_round)

    def prefetch(self, round_number: int) -> Awaitable[object] | None:  # noqa: ARG002
        """Return work that gets a later round's deltas, and whose result holds them, if any."""
        return None

    async def store(self, round_number: int, step: ComputedStep) -> StoredStep:
        """Upload all that must be in the mailbox before the round's record."""
        uploads = (self._upload(round_number, payload) for payload in step.payloads.values())
        stored = dict(zip(step.payloads, await all_ended(uploads), strict=True))
        update = None
        if "update" in stored:
            theta_digest = await self._context.payloads.plain_sha256(stored["theta"])
            update = Update(stored["update"].ref, theta_digest)
        return StoredStep(stored["theta"], stored["outer"], update, {})

    async def _upload(self, round_number: int, payload: PayloadBuffer) -> Payload:
        context = self._context
        key_of = partial(layout.round_blob_key, round_number)
        return await context.store(
            await context.payloads.seal(payload, key_of, context.memory.take)
        )

    def after_commit(self, record: RoundRecord, theta: Payload, *, is_ending: bool) -> None:
        """Start the uploads that no round waits for. ``is_ending`` means that a learner flushes."""

    def yield_uplink(self) -> None:
        """Cancel the uploads of ``after_commit``, since something more urgent needs the link."""
