"""Overlaps the stages of consecutive rounds, so that neither the network nor the cores idle.

While the aggregator stores round r, it collects and merges round r + 1. While it merges that, it
downloads the pseudo-gradients of round r + 2. This work is speculative: it assumes that this node
stays the aggregator, and writes nothing to the mailbox. So ``abandon`` may drop it at any time.
"""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import suppress

from gradientmail.core.exchange.records import SnapshotRecord
from gradientmail.core.exchange.sealing import Payload
from gradientmail.core.syncer.aggregation.election import RoundClaim
from gradientmail.core.syncer.context import Context
from gradientmail.core.syncer.round import Commit, RoundParts, Stage, close_round
from gradientmail.errors import GradientMailError
from gradientmail.events import RoundSuperseded
from gradientmail.utils.daemon_calls import all_ended


def _pays_to_prefetch(context: Context, round_number: int) -> bool:
    """Whether deltas are small enough to hold, and transfers or merges nearly limit the period."""
    latest = context.poller.commit_log.latest
    fragment = context.run.fragments[context.run.schedule.fragment(round_number)]
    return fragment.is_quantized and context.run.timing.is_link_bound(latest)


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


class Pipeline:
    """Commits consecutive rounds, collecting and merging the next while the current one uploads.

    Used by the aggregator, on the background thread.
    """

    def __init__(self, context: Context, parts: RoundParts) -> None:
        self._context = context
        self._poller = context.poller
        self._parts = parts
        self._begun: dict[int, AsyncGenerator[Stage | Commit]] = {}
        """By round, the calls of ``close_round`` that may not have ended."""
        self._ahead: asyncio.Future[bool] | None = None
        """Collects and merges the next round."""
        self._prefetching: asyncio.Future[list[Payload | None]] | None = None
        """Downloads and holds deltas of the next round to be merged."""

    async def close(self, claim: RoundClaim) -> Commit | None:
        """Commit the claimed round; None if another node does so first, or this one stops."""
        self._poller.seek("aggregator", claim.round, undisputed=claim.attempt == 1)
        self._poller.seek("next round", None)
        is_merged = await (self._ahead or self._merge(claim))
        self._ahead = None
        stages = self._begun[claim.round]
        commit = None
        if self._poller.next_round != claim.round:
            self._context.emit(RoundSuperseded(round=claim.round))
        elif is_merged:
            if len(self._context.run.fragments) > 1:  # else the next round starts from this commit
                self._poller.seek("next round", claim.round + 1)
                self._ahead = asyncio.ensure_future(self._merge(RoundClaim(claim.round + 1, 1)))
            commit = await anext(stages, None)
        await self._begun.pop(claim.round).aclose()
        return commit if isinstance(commit, Commit) else None

    async def _merge(self, claim: RoundClaim) -> bool:
        """Run a round up to its store stage. Return False if it ends before that."""
        stages = close_round(self._context, self._parts, claim)
        self._begun[claim.round] = stages
        async for stage in stages:
            if stage is Stage.COLLECT and self._prefetching is not None:
                await self._prefetching
            elif stage is Stage.MERGE:
                self._prefetch(claim.round + 1)
            elif stage is Stage.STORE:
                return True
        return False

    def _prefetch(self, round_number: int) -> None:
        self._prefetching = None
        if _pays_to_prefetch(self._context, round_number):
            downloads = _download_deltas(self._context, round_number)
            self._prefetching = asyncio.ensure_future(downloads)

    async def abandon(self) -> None:
        """Drop all rounds that have begun. The pipeline can be used again afterwards."""
        self._poller.seek("aggregator", None)
        self._poller.seek("next round", None)
        tasks = [task for task in (self._ahead, self._prefetching) if task is not None]
        self._ahead = None
        self._prefetching = None
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        while self._begun:
            _, stages = self._begun.popitem()
            await stages.aclose()
