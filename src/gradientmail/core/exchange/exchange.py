"""The protocol's operations: writes records and claims, and validates them on reading.

A write succeeds, loses a race, or has an unknown outcome. A lost race is a value that the caller
must check. If the outcome is unknown (``MailboxUnavailable``), the underlying mailbox retries the
write. An earlier attempt may have succeeded although its answer was lost, so an object that already
exists is read back and compared.
"""

from collections.abc import Awaitable, Buffer, Callable, Iterable, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from typing import NamedTuple

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.records import (
    MANIFEST_LIMIT,
    ROUND_LIMIT,
    SMALL_LIMIT,
    Beat,
    Claim,
    Manifest,
    Participant,
    RoundRecord,
    SnapshotRecord,
    expect_place,
)
from gradientmail.errors import MailboxRefused, ProtocolError
from gradientmail.mailbox.base import Mailbox, get_at_most

REPAIR = "Restore the object from a copy of the mailbox; gradientmail verify lists all damage"
"""Error messages end with this advice when an object of the run cannot be read."""
LISTED_ROUNDS = 32
"""Frequent listings begin this many rounds back. A bucket with versions keeps a marker for each
deleted key, so a listing from round 0 would slow down as the run grows."""
CREATE_ATTEMPTS = 5
"""A write is tried this many times if the store says that the key exists but returns no object."""


class RecordTypes(NamedTuple):
    """The classes of a run's records. A subclass of one has further fields."""

    manifest: type[Manifest] = Manifest
    snapshot: type[SnapshotRecord] = SnapshotRecord
    participant: type[Participant] = Participant
    round: type[RoundRecord] = RoundRecord


class Exchange:
    """Reads and writes one run's JSON objects, such as its manifest, claims and round records.

    It is used on the background thread. ``PayloadCache`` transfers the tensors.
    """

    types = RecordTypes()
    placeholders = frozenset[bytes]()
    """Objects that may take a round record's key. ``round`` reads them as no record."""

    def __init__(self, mailbox: Mailbox) -> None:
        self.mailbox = mailbox
        self.run_id = ""
        """The manifest's ``run_id``. Once it is set, ``round`` refuses other runs' records."""
        self.fragments = 0
        """The number of fragments. Once it is set, ``round`` checks that a record fits its key."""

    async def manifest(self) -> Manifest | None:
        """The run's manifest, or None if absent. Raises ``ProtocolError`` if it is invalid."""
        decode = self.types.manifest.from_bytes
        with suppress(ProtocolError):
            return await self._read_record(layout.MANIFEST, MANIFEST_LIMIT, decode)
        # The invalid bytes may come from a proxy that answers in place of the store. While that
        # lasts, listings fail too. So read the manifest again after a listing has succeeded.
        await self.mailbox.list(layout.MANIFEST)
        return await self._read_record(layout.MANIFEST, MANIFEST_LIMIT, decode)

    async def create_manifest(self, manifest: Manifest) -> Manifest:
        """Create the run; return the stored manifest, which may be another node's."""
        data = manifest.to_bytes()
        if len(data) > MANIFEST_LIMIT:
            raise ValueError(f"{len(manifest.schema)} parameters are too many for a manifest")
        return await self._create(layout.MANIFEST, data, self.manifest) or manifest

    async def round(self, number: int) -> RoundRecord | None:
        """The record of a round; None before it is committed.

        If the object is not a valid round record, raises ``ProtocolError`` naming the key.
        """
        key = layout.round_key(number)
        record = await self._read_record(key, ROUND_LIMIT, self._decode_round)
        if record is not None and self.run_id and record.run not in ("", self.run_id):
            raise ProtocolError(
                f"{key} belongs to another run than {layout.MANIFEST} does. If the other records "
                "do too, restore the right manifest. Otherwise it was written by nodes of a "
                "deleted run that were still running: stop those nodes, and delete this object"
            )
        if record is not None and self.fragments:
            expect_place(record, number, self.fragments)
        return record

    async def readable_round(self, number: int) -> RoundRecord | None:
        """The record of a round; None if it is missing or damaged."""
        try:
            return await self.round(number)
        except ProtocolError:
            return None

    async def damage_of(self, number: int) -> str:
        """Return why a round's record is lost or damaged, with advice; empty if it is neither."""
        newest = -1
        # List first: a live run may commit the round at any moment. Only a warning depends on it.
        with suppress(MailboxRefused, OSError):
            newest = layout.newest_commit(await self.keys(layout.BLOBS_ROUNDS, number))
        try:
            if await self.round(number) is None and newest > number:
                return (
                    f"the records from {layout.round_key(number)} on are missing, although the "
                    f"mailbox holds the parameters of round {newest}. If it is a copy, finish the "
                    "copy"
                )
        except ProtocolError as error:
            return str(error)
        return ""

    async def rounds_from(self, number: int) -> list[int]:
        """List the rounds that have a key in the mailbox, from ``number`` upward.

        The result is sorted. It includes those whose record is invalid.
        """
        after = layout.round_key(number - 1) if number else ""
        keys = await self.mailbox.list(layout.ROUNDS, after=after)
        found = (layout.parse_round_key(key) for key in keys)
        return sorted(listed for listed in found if listed is not None)

    async def _read_record[R](
        self, key: str, limit: int, decode: Callable[[bytes], R | None]
    ) -> R | None:
        data = await get_at_most(self.mailbox, key, limit)
        try:
            return None if data is None else decode(bytes(data))
        except ProtocolError as error:
            advice = REPAIR
            if key == layout.MANIFEST:
                advice += ". If it is another program's file, pass another address"
            raise ProtocolError(f"{key} cannot be read: {error}. {advice}") from None

    def _decode_round(self, data: bytes) -> RoundRecord | None:
        return None if data in self.placeholders else _round_record(self.types.round, data)

    async def commit(self, record: RoundRecord) -> RoundRecord:
        """Create the round's record, and return the stored one.

        The stored record may be another node's. If it names the same payloads, this commit has
        landed: an earlier attempt's answer was lost, or another node committed the same bytes.
        Raises ``ProtocolError`` if something other than a record has taken the key.
        """
        data = record.to_bytes()
        self._decode_round(data)  # raise now: a record that nobody can read would block the run
        return await self._create(record.key, data, partial(self.round, record.round)) or record

    async def _create[R](
        self, key: str, data: bytes, read: Callable[[], Awaitable[R | None]]
    ) -> R | None:
        """Create an object and return None. If it already exists, return the result of ``read``."""
        for _ in range(CREATE_ATTEMPTS):
            if await self.mailbox.put_if_absent(key, data):
                return None
            found = await read()
            if found is not None:
                return found
        raise ProtocolError(f"{key} can neither be created nor read")

    async def snapshot(self, number: int, learner: str) -> bytes | None:
        """The raw snapshot record of a node; the aggregator decodes and judges it.

        An oversized object reads as empty, which the aggregator rejects.
        """
        return await self.read_small(layout.snapshot_key(number, learner))

    async def read_small(self, key: str) -> bytes | None:
        """The bytes of a small object; None if it is absent, and empty if it is oversized."""
        try:
            data = await get_at_most(self.mailbox, key, SMALL_LIMIT)
        except ProtocolError:
            return b""
        return None if data is None else bytes(data)

    async def beat(self, key: str) -> Beat | None:
        """The heartbeat under ``key``; None if it is gone or unreadable."""
        with suppress(ProtocolError):
            data = await self.read_small(key)
            if data is not None:
                return Beat.from_bytes(data)
        return None

    async def put_snapshot(self, record: SnapshotRecord) -> bool:
        """Create the record of a snapshot whose payload is stored; False if a record exists."""
        key = layout.snapshot_key(record.round, record.learner)
        return await self.mailbox.put_if_absent(key, record.to_bytes())

    async def snapshots(self, since: int = 0) -> list[tuple[int, str]]:
        """List the round and node of each snapshot record from round ``since`` on."""
        keys = await self.keys(layout.SNAPSHOTS, since)
        parsed = (layout.parse_snapshot_key(key) for key in keys)
        return [found for found in parsed if found is not None]

    async def claim(self, number: int | None, attempt: int, learner: str) -> bool:
        """Try to create a claim on round ``number``, and return whether this node holds it.

        If ``number`` is None, the claim is on creating the run. An existing claim counts if it
        names this node: it comes from an attempt whose answer was lost, or from before a
        restart.
        """
        key = layout.claim_key(number, attempt)
        if await self.mailbox.put_if_absent(key, Claim(learner).to_bytes()):
            return True
        data = await self.read_small(key)
        return data is not None and _learner_of(data) == learner

    async def last_claim(self, number: int | None, known: int = 1) -> tuple[int, str | None] | None:
        """Return the newest claim's number (from 1) and node, or None if there is no claim.

        If the claim cannot be decoded, the node is None, and the claimant never counts as live.
        The claims before number ``known`` are not read.
        """
        newest: tuple[int, str | None] | None = None
        attempt = max(known, 1)
        while True:
            data = await self.read_small(layout.claim_key(number, attempt))
            if data is None:
                return newest
            newest = (attempt, _learner_of(data))
            attempt += 1

    # Any objects

    async def keys(self, prefix: str, since: int = 0) -> Sequence[str]:
        """List the keys under ``prefix``. If rounds follow it, skip the rounds before ``since``."""
        return await self.mailbox.list(prefix, after=layout.before_round(prefix, since))

    async def delete(self, keys: Iterable[str]) -> None:
        """Delete objects, ignoring any that are missing."""
        found = tuple(keys)
        if found:
            await self.mailbox.delete(found)


def _learner_of(claim: Buffer) -> str | None:
    try:
        return Claim.from_bytes(claim).learner
    except ProtocolError:
        return None


@lru_cache(maxsize=8)
def _round_record(kind: type[RoundRecord], data: bytes) -> RoundRecord:
    """Decode a round's record once for all nodes of a process: it may list a thousand nodes."""
    return kind.from_bytes(data)
