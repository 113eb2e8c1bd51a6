"""Downloads the pseudo-gradients (deltas) of a round while the one before is merged."""

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from typing import override

from gradientmail.core.exchange.records import SnapshotRecord
from gradientmail.core.exchange.sealing import Payload
from gradientmail.core.syncer.commits import Commits
from gradientmail.core.syncer.context import Context
from gradientmail.errors import GradientMailError
from gradientmail.features.timing.fields import TimedRound
from gradientmail.utils.daemon_calls import all_ended


class PrefetchingCommits(Commits):
    """``Commits`` that keep the aggregator's downlink busy, if that shortens the interval."""

    @override
    def prefetch(self, round_number: int) -> Awaitable[object] | None:
        pays = _pays_to_prefetch(self._context, round_number)
        return _download_deltas(self._context, round_number) if pays else None


def _pays_to_prefetch(context: Context, round_number: int) -> bool:
    """Whether deltas are small enough to hold, and transfers or merges nearly limit the period."""
    latest = context.poller.commit_log.latest
    period = TimedRound.of(latest).period if latest else None
    fragment = context.run.fragments[context.run.schedule.fragment(round_number)]
    return fragment.is_quantized and period is not None and 2 * period.sized > period.even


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
