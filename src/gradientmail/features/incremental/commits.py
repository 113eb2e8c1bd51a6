"""Incremental (*thin*) commits: a round uploads only its quantized update, to save bandwidth.

The full parameters are uploaded only occasionally (``full_versions``), and the outer optimizer's
state never is.
"""

from functools import partial

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.payload import sha256_hex
from gradientmail.core.exchange.records import Update
from gradientmail.core.exchange.sealing import Payload
from gradientmail.core.syncer.commits import ComputedStep, StoredStep, upload
from gradientmail.core.syncer.context import Context
from gradientmail.features.incremental.full_versions import FullVersionUploader
from gradientmail.utils.daemon_calls import all_ended


async def store_update(
    full_versions: FullVersionUploader, context: Context, round_number: int, step: ComputedStep
) -> StoredStep:
    """Upload the update, and hold the parameters and the outer state in memory."""
    payloads = context.payloads
    key_of = partial(layout.round_blob_key, round_number)

    async def hold_theta() -> Payload:
        new = step.payloads["theta"]
        return payloads.hold_unstored(new, key_of, await payloads.sha256(new.buffer))

    uploading = upload(context, round_number, step.payloads["update"])
    update, theta = await all_ended((uploading, hold_theta()))
    # No other node ever reads the outer state, so it only needs a unique name.
    name = sha256_hex(theta.ref.sha256.encode())
    outer = payloads.hold_unstored(step.payloads["outer"], key_of, name)
    fragment = context.run.schedule.fragment(round_number)
    whole = full_versions.newest(fragment)
    if step.clamped:  # an update cannot represent clamping
        await full_versions.store(fragment, theta)
        whole = context.run.schedule.version(round_number)
    fields = {"whole": whole, "older_whole": full_versions.older(fragment)}
    return StoredStep(theta, outer, Update(update.ref, theta.ref.sha256), fields)
