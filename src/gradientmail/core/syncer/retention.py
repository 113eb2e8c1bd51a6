"""Defines which objects of a run are still needed, for both garbage collection and ``verify``.

A round's snapshots and claims are stale once it is committed. Its payloads stay for two versions,
so that a node that has just read a record still finds them.
"""

from collections.abc import Awaitable, Callable, Iterable

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.records import RoundRecord
from gradientmail.core.run import Run

type ReadRecord = Callable[[int], Awaitable[RoundRecord | None]]
"""Returns a round's record; None if it is unreadable."""


def round_of(key: str) -> int | None:
    """Return the round of a snapshot, claim or payload; None for an object that is always kept."""
    if record := layout.parse_snapshot_key(key) or layout.parse_claim_key(key):
        return record[0]
    blob = layout.parse_blob_key(key)
    return None if blob is None or blob.kind == "init" else blob.index


class Retention:
    """Tells which of a run's objects garbage collection may delete after round ``last``.

    If in doubt, an object is kept.
    """

    def __init__(self, run: Run, last: int, read: ReadRecord) -> None:
        """``last`` is the newest committed round. ``read`` is called once at most for a round."""
        self.run = run
        self.last = last
        self._read = read
        self._records: dict[int, RoundRecord | None] = {}

    async def stale(self, keys: Iterable[str]) -> list[str]:
        """Return the ``keys`` that no node needs any more."""
        return [key for key in keys if self._is_stale(key)]

    def _is_stale(self, key: str) -> bool:
        round_number = round_of(key)
        kept_for = 2 * len(self.run.fragments) if key.startswith(layout.BLOBS_ROUNDS) else 0
        return round_number is not None and round_number + kept_for <= self.last

    async def expired(self) -> list[str]:
        """The payloads that the commit of round ``last`` has made stale. It needs no listing."""
        older = self.last - 2 * len(self.run.fragments)
        record = await self.record(older) if older >= 0 else None
        return [ref.key for ref in record.payloads] if record else []

    async def record(self, round_number: int) -> RoundRecord | None:
        """A round's record; None if it is unreadable."""
        if round_number not in self._records:
            self._records[round_number] = await self._read(round_number)
        return self._records[round_number]
