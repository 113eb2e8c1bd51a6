"""Uploads full versions of the fragments in the background, in a run with incremental commits.

No round waits for such an upload. The fragment's next record names the version once it is stored,
and only then are the earlier updates deleted. If an aggregator dies first, the next one finds the
fragment overdue, and stores a later version.
"""

import asyncio
from functools import partial

from gradientmail.core.exchange.records import RoundRecord
from gradientmail.core.exchange.sealing import Payload, Sealed
from gradientmail.core.syncer.context import Context
from gradientmail.features.incremental.storage import ThinStorage


class FullVersionUploader:
    """Uploads a fragment's full parameters now and then, in a run with incremental commits.

    It uploads one at a time, and no round waits for it. Used on the background thread.
    """

    def __init__(self, context: Context, storage: ThinStorage) -> None:
        self._storage = storage
        self._context = context
        self._stored: dict[int, int] = {}
        """By fragment, the newest version that this node has stored."""
        self._task: asyncio.Future[bool] | None = None

    def newest(self, fragment: int) -> int:
        """Return the fragment's newest version that is known to be stored in full."""
        last = self._context.poller.commit_log.newest(fragment)
        return max(self._stored.get(fragment, 0), 0 if last is None else self._storage.base(last))

    def begin_if_due(self, record: RoundRecord, theta: Payload, *, is_ending: bool) -> None:
        """Start to upload this node's commit in full, if the fragment is due for that.

        While a learner waits for its last rounds, the upload is due two periods later.
        """
        version = record.version - 2 if is_ending else record.version
        due = self._storage.last_due(version, record.fragment)
        if due > self.newest(record.fragment) and (self._task is None or self._task.done()):
            work = partial(self._store_committed, record, theta)
            self._task = asyncio.ensure_future(self._context.attempt("store", work, record.round))

    async def store(self, fragment: int, theta: Payload) -> None:
        """Store a version of the fragment."""
        layout = self._context.run.fragments[fragment].theta
        await self._context.store(Sealed(theta.ref, theta.buffer, theta.buffer, layout))

    async def _store_committed(self, record: RoundRecord, theta: Payload) -> None:
        await self.store(record.fragment, theta)
        self._stored[record.fragment] = record.version

    def cancel(self) -> None:
        """Abandon the upload under way."""
        if self._task is not None:
            self._task.cancel()
