"""With incremental commits, the aggregator *holds back* its own pseudo-gradients (deltas).

It does not upload them, since it merges them itself. Their records are stored, marked as ``kept``,
and tell the other nodes that a round is due. Another aggregator treats such a record as a snapshot
that has not arrived yet. So a node uploads what it has held back when it loses the role or gets a
stop signal. If it dies, only its own steps in those pseudo-gradients are lost.
"""

import math
from functools import partial
from typing import override

from gradientmail.core.exchange.sealing import Payload, Sealed
from gradientmail.core.learner.shared_state import Outgoing, SharedState
from gradientmail.core.syncer.context import Context
from gradientmail.core.syncer.delta_sender import DeltaSender, SentDelta, retry_while_open


class HeldBackDeltas(DeltaSender):
    """A ``DeltaSender`` that uploads only the pseudo-gradients that another node will merge."""

    def __init__(self, shared_state: SharedState) -> None:
        self._shared_state = shared_state
        self._held: dict[int, tuple[Sealed, Payload]] = {}
        """By round, the deltas that are not uploaded."""

    @override
    async def prepare(self, context: Context, *, final: bool) -> None:
        """Upload what was held back, unless the next delta will be held back too."""
        self.release_before(context.poller.next_round)
        if self._may_hold(context, final=final) and context.own_deltas.is_aggregator:
            return
        is_cut_short = bool(self._shared_state.signal and self._held)  # perhaps during a flush
        await super().prepare(context, final=final or is_cut_short)
        while self._held:
            await retry_while_open(context, min(self._held), partial(self._upload_held, context))
            self.release_before(context.poller.next_round)

    @override
    async def send(
        self, context: Context, outgoing: Outgoing, sealed: Sealed, *, is_finite: bool
    ) -> SentDelta:
        """Hold the delta back if this node will merge it; otherwise upload it."""
        merges_it = is_finite and context.own_deltas.is_aggregator
        if not (merges_it and self._may_hold(context, final=outgoing.final)):
            return await super().send(context, outgoing, sealed, is_finite=is_finite)
        payload = context.payloads.hold(sealed.ref, sealed.buffer, sealed.layout)
        self._held[outgoing.round] = sealed, payload
        return SentDelta(payload, {"kept": True})

    def release_before(self, open_round: float = math.inf) -> None:
        """Release the deltas of the rounds before ``open_round``; by default, all."""
        self._held = {number: held for number, held in self._held.items() if number >= open_round}

    def _may_hold(self, context: Context, *, final: bool) -> bool:
        """Whether an aggregator may keep a delta. After a signal, it may be killed before merging.

        Unquantized deltas of a whole flush would take as much memory as the model.
        """
        is_small = not final or context.run.fragments[0].is_quantized
        return is_small and not self._shared_state.signal

    async def _upload_held(self, context: Context) -> None:
        while self._held:
            round_number = min(self._held)
            sealed, _ = self._held[round_number]
            await context.store(sealed)
            self._held.pop(round_number, None)
