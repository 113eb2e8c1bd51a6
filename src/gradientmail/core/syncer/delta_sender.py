"""Uploads a node's pseudo-gradients (deltas), so that the aggregator can merge them."""

from collections.abc import Awaitable, Callable
from typing import NamedTuple

from gradientmail.core.exchange.records import Fields
from gradientmail.core.exchange.sealing import Payload, Sealed
from gradientmail.core.learner.shared_state import Outgoing
from gradientmail.core.syncer.context import Context


class SentDelta(NamedTuple):
    """A pseudo-gradient that the aggregator can get, and further fields for its snapshot record."""

    payload: Payload
    fields: Fields


class DeltaSender:
    """Puts each pseudo-gradient into the mailbox. Used on the background thread."""

    async def prepare(self, context: Context, *, final: bool) -> None:
        """Before a ``final`` pseudo-gradient, keep this node from committing until it is sent.

        It is called before each one is computed, and whenever the ``Publisher`` wakes up.
        """
        if final:
            context.own_deltas.finals_sent.clear()

    async def send(
        self,
        context: Context,
        outgoing: Outgoing,
        sealed: Sealed,
        *,
        is_finite: bool,  # noqa: ARG002
    ) -> SentDelta:
        """Make one attempt to upload a snapshot's pseudo-gradient. Raises the store's errors."""
        began = context.clock.now()
        payload = await context.store(sealed)
        context.measurements.uploaded(outgoing.fragment, context.clock.now() - began)
        return SentDelta(payload, {})


async def retry_while_open(
    context: Context, round_number: int, upload: Callable[[], Awaitable[None]]
) -> bool:
    """Try ``upload`` until it succeeds. Return False if the round is committed first."""
    while context.poller.next_round <= round_number:
        if await context.attempt("publish", upload, round_number):
            return True
        context.own_deltas.finals_sent.set()  # the retries may last until the round closes
    return False
