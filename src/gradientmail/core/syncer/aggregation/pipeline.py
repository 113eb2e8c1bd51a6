"""Overlaps the stages of consecutive rounds, so that neither the network nor the cores idle.

While the aggregator stores round r, it collects and merges round r + 1.
This work is speculative: it assumes that this node
stays the aggregator, and writes nothing to the mailbox. So ``abandon`` may drop it at any time.
"""

import asyncio
from collections.abc import AsyncGenerator

from gradientmail.core.syncer.aggregation.election import RoundClaim
from gradientmail.core.syncer.context import Context
from gradientmail.core.syncer.round import Commit, RoundParts, Stage, close_round
from gradientmail.events import RoundSuperseded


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
        self._prefetching: asyncio.Future[object] | None = None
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
            commit = await anext(stages, None)  # the rest of ``close_round``: store and record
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
        downloads = self._parts.plugins.prefetch(self._context, round_number)
        self._prefetching = None if downloads is None else asyncio.ensure_future(downloads)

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
