"""Full commits: a round uploads every pseudo-gradient (delta), the parameters and outer state."""

from functools import partial

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.records import RoundRecord, Update
from gradientmail.core.exchange.sealing import Payload, PayloadBuffer, Sealed
from gradientmail.core.learner.shared_state import Outgoing
from gradientmail.core.syncer.commits import ComputedStep, SentDelta, StoredStep
from gradientmail.core.syncer.context import Context
from gradientmail.utils.daemon_calls import all_ended


class WholeCommits:
    """Full commits: the new parameters and the outer state are uploaded before the round's record.

    This implements ``Commits``.
    """

    stores_outer = True
    holds_back_finals = False

    def __init__(self, context: Context) -> None:
        self._context = context

    async def send_delta(self, outgoing: Outgoing, sealed: Sealed, *, is_finite: bool) -> SentDelta:
        """Upload the delta."""
        del is_finite
        return await upload_delta(self._context, outgoing, sealed)

    async def store(self, round_number: int, step: ComputedStep) -> StoredStep:
        """Upload the parameters, the outer state, and the update if the run has one."""
        context = self._context
        uploads = (upload(context, round_number, payload) for payload in step.payloads.values())
        stored = dict(zip(step.payloads, await all_ended(uploads), strict=True))
        update = None
        if "update" in stored:
            theta_digest = await context.payloads.plain_sha256(stored["theta"])
            update = Update(stored["update"].ref, theta_digest)
        return StoredStep(stored["theta"], stored["outer"], update)

    async def before_snapshot(self, *, final: bool) -> None:
        """Do nothing."""

    def after_commit(self, record: RoundRecord, theta: Payload, *, is_ending: bool) -> None:
        """Do nothing."""

    def yield_uplink(self) -> None:
        """Do nothing."""


async def upload_delta(context: Context, outgoing: Outgoing, sealed: Sealed) -> SentDelta:
    """Upload a snapshot's delta, and note how long that takes."""
    began = context.clock.now()
    payload = await context.store(sealed)
    context.measurements.uploaded(outgoing.fragment, context.clock.now() - began)
    return SentDelta(payload)


async def upload(context: Context, round_number: int, payload: PayloadBuffer) -> Payload:
    """Hash and upload one payload of a commit."""
    key_of = partial(layout.round_blob_key, round_number)
    return await context.store(await context.payloads.seal(payload, key_of, context.memory.take))
