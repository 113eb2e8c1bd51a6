"""Garbage collection: deletes objects that no node needs, so that only the records accumulate.

``retention.py`` defines what is stale. After each commit, a *cleanup* deletes the stale keys that
the aggregator knows, which needs no listing. A *thorough* cleanup lists the mailbox to find the
rest: late snapshots, leftovers of a crash, and the payloads of an aggregator that lost a race.
"""

import asyncio
from collections.abc import Collection

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.exchange import LISTED_ROUNDS
from gradientmail.core.exchange.lease import clean_beats
from gradientmail.core.exchange.records import SnapshotRecord
from gradientmail.core.syncer.aggregation.round_record import CollectedRound
from gradientmail.core.syncer.context import Context
from gradientmail.core.syncer.plugins import Plugins
from gradientmail.core.syncer.polling.identity import RunIdentity
from gradientmail.core.syncer.retention import Retention

RACERS = 4
"""A cleanup also deletes this many claims on the previous round, without listing them first."""


class Cleaner:
    """The aggregator's garbage collector: after each commit, it deletes what no node needs.

    It runs while the aggregator works on the next round. Used on the background thread.
    """

    def __init__(self, context: Context, identity: RunIdentity, plugins: Plugins) -> None:
        self._plugins = plugins
        self._identity = identity
        self._context = context
        self._fragments = len(context.run.fragments)
        self._task: asyncio.Future[bool] | None = None
        self._catching_up: asyncio.Future[bool] | None = None
        """The cleanup after a takeover. No commit waits for it: it may list a folder per round."""
        self._listed: int | None = None
        """The newest commit at this node's last thorough cleanup."""

    def take_over(self, round_number: int) -> None:
        """Start to delete what earlier aggregators have left of the rounds before this one."""
        self._listed = None
        if round_number > 0 and not self._is_catching_up():
            cleanup = self._context.attempt(
                "cleanup", lambda: self._clean_thoroughly(round_number - 1), round_number
            )
            self._catching_up = asyncio.ensure_future(cleanup)

    def _is_catching_up(self) -> bool:
        return self._catching_up is not None and not self._catching_up.done()

    async def begin(self, collected: CollectedRound) -> None:
        """Wait for the previous cleanup, then start that of this round in the background."""
        if self._task is not None:
            await self._task
        round_number = collected.collector.round
        cleanup = self._context.attempt("cleanup", lambda: self._clean(collected), round_number)
        self._task = asyncio.ensure_future(cleanup)

    async def wait(self) -> None:
        """Wait until the cleanups that are under way have ended."""
        for task in filter(None, (self._task, self._catching_up)):
            await task

    def cancel(self) -> None:
        """Stop the cleanups that are under way. The next aggregator deletes what they leave."""
        for task in filter(None, (self._task, self._catching_up)):
            task.cancel()

    async def _clean(self, collected: CollectedRound) -> None:
        """Clean up after a commit. If this fails, a later thorough cleanup deletes what is left."""
        context = self._context
        round_number = collected.collector.round
        try:
            await context.exchange.delete(await self._known_keys(collected))
        except Exception:
            self._listed = None  # so that the next cleanup lists everything
            raise
        # A listing costs as much as a round's other requests, and leftovers are rare.
        is_due = round_number - (self._listed or 0) >= 4 * self._fragments
        if (is_due or context.poller.snapshots.were_late) and not self._is_catching_up():
            context.poller.snapshots.were_late = False
            await self._clean_thoroughly(round_number)
        else:
            await self._clean_for_plugins(
                self._retention(round_number), collected.collector.accepted.values()
            )
        if beats := context.poller.roster.silent_beats():
            await clean_beats(context.exchange.mailbox, beats)
            await context.poller.refresh_leases()

    async def _known_keys(self, collected: CollectedRound) -> list[str]:
        """The round's inputs, and the payloads that its commit has made stale."""
        collector = collected.collector
        round_number = collected.collector.round
        keys = [
            layout.snapshot_key(round_number, learner) for learner in sorted(collector.reported)
        ]
        keys += sorted(collector.payload_keys)
        # A node that loses a race may create its claim late.
        keys += [
            layout.claim_key(round_number, attempt) for attempt in range(1, collected.claim + 2)
        ]
        if round_number > 0:
            keys += [
                layout.claim_key(round_number - 1, attempt) for attempt in range(1, RACERS + 1)
            ]
        retention = self._retention(round_number)
        return [*await retention.stale(keys), *await retention.expired()]

    async def _clean_thoroughly(self, round_number: int) -> None:
        """Delete all stale keys. Only an aggregator's first such cleanup lists from round 0 on."""
        context = self._context
        exchange = context.exchange
        if not await self._identity.confirm(
            context.poller.commit_log.history.get(round_number - 1)
        ):
            return
        # The last listing has left the payloads of two versions, and snapshots may have come late.
        since = (self._listed or 0) - 2 * self._fragments - LISTED_ROUNDS
        blobs = (layout.BLOBS_ROUNDS, layout.BLOBS_SNAPSHOTS) if since > 0 else (layout.BLOBS,)
        retention = self._retention(round_number)
        for prefix in (layout.SNAPSHOTS, *blobs, layout.CLAIMS):
            keys = await exchange.keys(prefix, since)
            await exchange.delete(await retention.stale(keys))
        await self._clean_for_plugins(retention, None)
        self._listed = round_number

    def _retention(self, last: int) -> Retention:
        return self._plugins.retention(self._context.run, last, self._context.record)

    async def _clean_for_plugins(
        self, retention: Retention, snapshots: Collection[SnapshotRecord] | None
    ) -> None:
        for clean in self._plugins.cleanups:
            await clean(retention, snapshots)
