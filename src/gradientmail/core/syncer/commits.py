"""Uploads the result of a round's outer step, before the round's record commits it."""

from collections.abc import Mapping
from functools import partial
from typing import NamedTuple

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.records import Fields, Update
from gradientmail.core.exchange.sealing import Payload, PayloadBuffer
from gradientmail.core.syncer.context import Context
from gradientmail.utils.daemon_calls import all_ended


class ComputedStep(NamedTuple):
    """The result of a round's merge and outer step, before it is stored."""

    payloads: Mapping[str, PayloadBuffer]
    """The commit's payloads by name: ``theta``, ``outer``, and in some runs ``update``."""
    clamped: tuple[str, ...]
    """The tensors that were clamped to the range of their dtype."""
    cosine: float | None
    """The mean cosine between the pseudo-gradients; None with fewer than two."""
    fields: Fields
    """Further fields for the round's record."""


class StoredStep(NamedTuple):
    """The result of an outer step once it is stored: the payloads that the round's record names.

    Other nodes can rebuild ``theta`` from them and the earlier commits.
    """

    theta: Payload
    outer: Payload
    update: Update | None
    fields: Fields
    """Further fields for the round's record."""


async def store_step(context: Context, round_number: int, step: ComputedStep) -> StoredStep:
    """Upload the new parameters, the outer optimizer's state, and the update if there is one."""
    uploads = (upload(context, round_number, payload) for payload in step.payloads.values())
    stored = dict(zip(step.payloads, await all_ended(uploads), strict=True))
    update = None
    if "update" in stored:
        theta_digest = await context.payloads.plain_sha256(stored["theta"])
        update = Update(stored["update"].ref, theta_digest)
    return StoredStep(stored["theta"], stored["outer"], update, {})


async def upload(context: Context, round_number: int, payload: PayloadBuffer) -> Payload:
    """Upload one payload of a round's commit, under a key that holds its hash."""
    key_of = partial(layout.round_blob_key, round_number)
    return await context.store(await context.payloads.seal(payload, key_of, context.memory.take))
