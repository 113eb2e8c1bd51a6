"""Uploads full versions of the fragments in the background, in a run with incremental commits.

No round waits for such an upload. The fragment's next record names the version once it is stored,
and only then are the earlier updates deleted. If an aggregator dies first, the next one finds the
fragment overdue, and stores a later version.

The best model and the one to roll back to would keep those updates from being deleted, which take
several times the model's size. So they are rebuilt, and stored in full as well.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial

from gradientmail.algorithm.run import ConfiguredRun
from gradientmail.core.exchange.records import RoundRecord
from gradientmail.core.exchange.sealing import Payload, Sealed
from gradientmail.core.learner.shared_state import Outgoing
from gradientmail.core.syncer.commit_reader import CommitReader, Missing
from gradientmail.core.syncer.context import Context
from gradientmail.features.history.fields import HistoryRound
from gradientmail.features.history.retention import KeptVersions, kept_versions
from gradientmail.features.incremental.storage import ThinStorage
from gradientmail.mailbox.download import Download

logger = logging.getLogger("gradientmail")


class FullVersionUploader:
    """Uploads a fragment's full parameters now and then, in a run with incremental commits.

    It works on one new version and one older one at a time. Used on the background thread.
    """

    def __init__(self, context: Context, storage: ThinStorage) -> None:
        self._storage = storage
        self._context = context
        self._run = ConfiguredRun.of(context.run)
        self._stored = defaultdict[int, set[int]](set)
        """By fragment, the versions that this node has stored."""
        self._tasks: dict[str, asyncio.Future[bool]] = {}
        self._paused_until = -1
        """The last round for which this node has taken a final snapshot."""

    def newest(self, fragment: int) -> int:
        """Return the fragment's newest version that is known to be stored in full."""
        last = self._context.poller.commit_log.newest(fragment)
        return max((*self._stored[fragment], 0 if last is None else self._storage.base(last)))

    def older(self, fragment: int) -> tuple[int, ...]:
        """Return the fragment's kept versions that are known to be stored in full."""
        last = self._context.poller.commit_log.newest(fragment)
        named = HistoryRound.of(last).older_whole if last else ()
        stored = {*named, *self._stored[fragment]}
        return tuple(version for version in self._left_behind(fragment) if version in stored)

    def note_snapshot(self, outgoing: Outgoing) -> None:
        """While this node flushes, leave its uplink to the last deltas and commits."""
        if outgoing.final:
            self._paused_until = outgoing.round
            self.cancel()

    def begin_if_due(self, record: RoundRecord, theta: Payload) -> None:
        """Start to upload this node's commit in full, and a kept version, if they are due.

        While a learner waits for its last rounds, the commit is due two periods later.
        """
        if record.round < self._paused_until:
            return
        fragment = record.fragment
        is_ending = any(part.final for part in record.participants)
        version = record.version - 2 if is_ending else record.version
        if self._storage.last_due(version, fragment) > self.newest(fragment):
            self._begin("newest", partial(self._store_committed, record, theta), record.round)
        lacking = set(self._left_behind(fragment)).difference(self.older(fragment))
        if lacking and not is_ending:
            self._begin("older", partial(self._store_older, fragment, min(lacking)), record.round)

    def _left_behind(self, fragment: int) -> list[int]:
        """The fragment's kept versions that are worth storing in full.

        Their chains serve no newer version. A recent one waits until the updates since are as large
        as the fragment, because a better model often replaces it.
        """
        commit_log = self._context.poller.commit_log
        last = commit_log.newest(fragment)
        layouts = self._run.fragments[fragment]
        if last is None or layouts.update is None or self._run.rules.keep_every is not None:
            return []
        patience = max(layouts.theta.nbytes // layouts.update.nbytes, 2)
        until = min(self.newest(fragment), last.version - patience)
        kept = kept_versions(self._run, fragment, commit_log.next_round - 1, commit_log.latest)
        return [version for version in kept if version <= until]

    def _begin(self, kind: str, work: Callable[[], Awaitable[None]], round_number: int) -> None:
        if kind not in self._tasks or self._tasks[kind].done():
            attempt = self._context.attempt("store", work, round_number)
            self._tasks[kind] = asyncio.ensure_future(attempt)

    async def store(self, fragment: int, theta: Payload) -> None:
        """Store a version of the fragment."""
        layout = self._run.fragments[fragment].theta
        await self._context.store(Sealed(theta.ref, theta.buffer, theta.buffer, layout))

    async def _store_committed(self, record: RoundRecord, theta: Payload) -> None:
        await self.store(record.fragment, theta)
        self._stored[record.fragment].add(record.version)

    async def _store_older(self, fragment: int, version: int) -> None:
        """Rebuild a kept version from its chain, and store it."""
        context = self._context
        record = await context.record(self._run.schedule.round_of(fragment, version))
        if record is None:
            return
        logger.debug("storing the kept round %d in full; keep_every=0 keeps none", record.round)
        payloads = replace(context.payloads, take=context.memory.take)
        reader = CommitReader(
            self._run, context.exchange, payloads, context.device, context.offload
        )
        with suppress(Missing):  # it is no longer kept
            download = Download(context.memory.take)
            theta = await reader.read(self._run.fragments[fragment], record, download)
            await self._store_committed(record, theta)
        # If the run has dropped the version meanwhile, no later cleanup would look for it.
        retention = KeptVersions(self._run, context.poller.next_round - 1, context.record)
        await context.exchange.delete(await retention.stale([record.theta.key]))

    def cancel(self) -> None:
        """Abandon the uploads under way."""
        for task in self._tasks.values():
            task.cancel()
