"""Holds a node's newest committed parameters of each fragment, and fetches newer ones."""

import asyncio
from collections.abc import Sequence

from gradientmail.core.exchange.exchange import REPAIR
from gradientmail.core.exchange.records import RoundRecord
from gradientmail.core.exchange.sealing import Payload
from gradientmail.core.syncer.commit_reader import CommitReader, Missing
from gradientmail.errors import PayloadCorrupt
from gradientmail.events import Callback, TaskFailed
from gradientmail.events.reporting import in_words


class Versions:
    """A node's copy of the global weights: the newest commit that it has of each fragment.

    The commits that are loaded into the model come from here, and so do the parameters that an
    outer step starts from. Used on the background thread.
    """

    def __init__(
        self, commit_reader: CommitReader, newest: Sequence[tuple[int, Payload]], emit: Callback
    ) -> None:
        """``newest`` holds the number and the parameters of a version of each fragment."""
        self._run = commit_reader.run
        self._emit = emit
        self._commit_reader = commit_reader
        self._newest = list(newest)
        self._reading = [asyncio.Lock() for _ in newest]

    def held(self, fragment: int) -> Payload:
        """The newest parameters of a fragment that this node has."""
        _, theta = self._newest[fragment]
        return theta

    def put(self, record: RoundRecord, theta: Payload) -> None:
        """Hold the parameters of a commit, unless a newer one is held."""
        held_version, _ = self._newest[record.fragment]
        if record.version > held_version:
            self._newest[record.fragment] = record.version, theta

    def clear(self) -> None:
        """Release all versions. No other method works afterwards."""
        self._newest.clear()

    async def read(self, record: RoundRecord) -> Payload | None:
        """Return a commit's parameters, and hold them.

        If they are not in memory, they are rebuilt from the commit's update where possible, and
        otherwise downloaded. Returns None if a newer commit has replaced them. If they are damaged,
        or missing without a newer commit, raises ``PayloadCorrupt`` with their key.
        """
        fragment = self._run.fragments[record.fragment]
        async with self._reading[fragment.index]:
            theta = self.held(fragment.index)
            if theta.ref == record.theta:
                return theta
            try:
                theta = (
                    self._commit_reader.payloads.held(record.theta)
                    or await self._rebuilt(record)
                    or await self._commit_reader.read(fragment, record)
                )
            except Missing as error:
                if (
                    await self._commit_reader.exchange.round(
                        record.round + len(self._run.fragments)
                    )
                    is None
                ):
                    raise PayloadCorrupt(f"{error}. {REPAIR}") from None
                return None
            self.put(record, theta)
        return theta

    async def _rebuilt(self, record: RoundRecord) -> Payload | None:
        """Rebuild a version from the held one and the updates since, if cheaper and possible."""
        held_version, base = self._newest[record.fragment]
        oldest = self._run.storage.base(record) - 2  # the updates that follow older ones are gone
        if record.update is None or not oldest <= held_version < record.version:
            return None
        try:
            return await self._commit_reader.advance(record, held_version, base)
        except PayloadCorrupt as error:
            if not isinstance(error, Missing):
                self._emit(TaskFailed(task="fetch", error=in_words(error), round=record.round))
            return None
