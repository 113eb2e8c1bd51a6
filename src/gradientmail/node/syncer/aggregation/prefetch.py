"""Downloads a round's pseudo-gradients (deltas) while the aggregator merges the round before."""

import asyncio
from contextlib import suppress

from gradientmail.errors import GradientMailError
from gradientmail.exchange.records import SnapshotRecord
from gradientmail.exchange.sealing import Payload
from gradientmail.node.syncer.context import Context
from gradientmail.utils.daemon_calls import all_ended


def is_worthwhile(context: Context, round_number: int) -> bool:
    """Whether deltas are small enough to hold, and transfers or merges nearly limit the period."""
    latest = context.poller.commit_log.latest
    period = latest.period if latest else None
    fragment = context.run.fragments[context.run.schedule.fragment(round_number)]
    return fragment.is_quantized and period is not None and 2 * period.sized > period.even


async def prefetch(context: Context, round_number: int) -> list[Payload | None]:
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
