"""Downloads the pseudo-gradients (deltas) of a round while the one before is merged.

Only quantized ones are small enough to hold.
"""

import asyncio
from collections.abc import Awaitable
from contextlib import suppress

from gradientmail.core.exchange.records import SnapshotRecord
from gradientmail.core.exchange.sealing import Payload
from gradientmail.core.syncer.context import Context
from gradientmail.errors import GradientMailError
from gradientmail.features.timing.fields import TimedRound
from gradientmail.utils.daemon_calls import all_ended


def prefetch(context: Context, round_number: int) -> Awaitable[object] | None:
    """Return work that downloads a later round's deltas, if that shortens the sync interval."""
    latest = context.poller.commit_log.latest
    period = TimedRound.of(latest).period if latest else None
    pays = period is not None and 2 * period.sized > period.even  # transfers nearly limit it
    return _download_deltas(context, round_number) if pays else None


async def _download_deltas(context: Context, round_number: int) -> list[Payload | None]:
    """Download a round's stored deltas, and keep as many in memory as a ``Collector`` does.

    The cache finds them again while the result is held. The round's ``Collector`` repeats and
    reports whatever fails here.
    """
    snapshots = context.poller.snapshots
    fragment = context.run.fragments[context.run.schedule.fragment(round_number)]
    in_memory, at_once = context.deltas_in_memory(fragment)
    beyond_memory = asyncio.Semaphore(at_once)

    async def fetch(raw: bytes) -> Payload | None:
        with suppress(GradientMailError):
            ref = SnapshotRecord.from_bytes(raw).payload
            return await context.payloads.fetch(ref, fragment.delta)
        return None

    async def fetch_into_file(raw: bytes) -> Payload | None:
        async with beyond_memory:
            payload = await fetch(raw)
            if payload is not None:
                await context.overflow.set_aside(payload)
            return payload

    with suppress(GradientMailError):
        await snapshots.ask_for_all(round_number)
    found = [raw for _, raw in sorted(snapshots.of(round_number).items())]
    downloads = [*map(fetch, found[:in_memory]), *map(fetch_into_file, found[in_memory:])]
    return await all_ended(downloads)
