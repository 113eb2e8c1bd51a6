"""Deletes objects that no node needs any more, so that only a run's records accumulate.

``stale`` is the rule. After a commit the closer deletes the stale keys that it knows, which needs
no listing. A thorough sweep lists the rest: late snapshots, leftovers of a crash, and the payloads
of a closer that lost a race.
"""

import asyncio

from gradientmail.exchange import layout
from gradientmail.exchange.exchange import LISTED_ROUNDS
from gradientmail.exchange.lease import sweep_beats
from gradientmail.syncer.closing.committing import Closing
from gradientmail.syncer.context import Context

RACERS = 4
"""A sweep also deletes this many claims on the previous round, without listing them first."""


def round_of(key: str) -> int | None:
    """The round of a snapshot, a claim or a payload; None for an object that is never swept."""
    if record := layout.parse_snapshot_key(key) or layout.parse_claim_key(key):
        return record[0]
    blob = layout.parse_blob_key(key)
    return None if blob is None or blob.kind == "init" else blob.index


def stale(key: str, number: int, fragments: int) -> bool:
    """Whether ``key`` is no longer needed once round ``number`` is committed.

    A round's snapshots and claims go with its commit. Its parameters stay for two more versions.
    """
    kept = 2 * fragments if key.startswith(layout.BLOBS_ROUNDS) else 0
    return (own := round_of(key)) is not None and own + kept <= number


class Sweeper:
    """Sweeps beside the closer's next round. Used on the loop's thread."""

    def __init__(self, node: Context) -> None:
        self._node, self._fragments = node, len(node.run.fragments)
        self._task: asyncio.Future[bool] | None = None
        self._listed: int | None = None
        """The newest commit at this node's last thorough sweep."""

    async def take_over(self, number: int) -> None:
        """Before closing round ``number``, finish the sweeps that a dead closer has missed."""
        self._listed = None
        if number > 0:
            await self._sweep_thoroughly(number - 1)

    async def begin(self, closing: Closing) -> None:
        """Begin the sweep of a commit, once the one before has ended."""
        await self.wait()
        number = closing.collector.number
        sweep = self._node.attempt("sweep", lambda: self._sweep(closing), number)
        self._task = asyncio.ensure_future(sweep)

    async def wait(self) -> None:
        """Wait for the last sweep."""
        if self._task is not None:
            await self._task
            self._task = None

    def cancel(self) -> None:
        """Abandon the last sweep."""
        if self._task is not None:
            self._task.cancel()

    async def _sweep(self, closing: Closing) -> None:
        """If this fails, a later thorough sweep deletes what is left."""
        node, number = self._node, closing.collector.number
        await node.exchange.delete(await self._known_keys(closing))
        is_due = number - (self._listed or 0) >= 4 * self._fragments
        if is_due or node.watch.snapshots.were_late:
            await self._sweep_thoroughly(number)
        if beats := node.watch.roster.silent_beats():
            await sweep_beats(node.exchange.mailbox, beats)
            await node.watch.refresh_leases()

    async def _known_keys(self, closing: Closing) -> list[str]:
        """The round's inputs, and the payloads of the commit two versions before it."""
        collector, number = closing.collector, closing.collector.number
        keys = [layout.snapshot_key(number, learner) for learner in sorted(collector.reported)]
        keys += sorted(collector.payload_keys)
        # A node that loses a race may create its claim late.
        keys += [layout.claim_key(number, attempt) for attempt in range(1, closing.claim + 2)]
        keys += [layout.claim_key(number - 1, n) for n in range(1, RACERS + 1) if number > 0]
        if (expired := number - 2 * self._fragments) >= 0:
            if record := self._node.watch.progress.history.get(expired):
                keys += [ref.key for ref in record.payloads]
            else:  # committed before this node joined
                keys += await self._node.exchange.keys(layout.blobs_round_prefix(expired))
        return [key for key in keys if stale(key, number, self._fragments)]

    async def _sweep_thoroughly(self, number: int) -> None:
        """Delete all stale keys. Only a closer's first such sweep lists from round 0 on."""
        node, exchange = self._node, self._node.exchange
        if not await node.identity.confirm(node.watch.progress.history.get(number - 1)):
            return
        since = (self._listed or 0) - 2 * self._fragments - LISTED_ROUNDS
        blobs = (layout.BLOBS_ROUNDS, layout.BLOBS_SNAPSHOTS) if since > 0 else (layout.BLOBS,)
        for prefix in (layout.SNAPSHOTS, *blobs, layout.CLAIMS):
            keys = await exchange.keys(prefix, since)
            await exchange.delete(key for key in keys if stale(key, number, self._fragments))
        self._listed = number
