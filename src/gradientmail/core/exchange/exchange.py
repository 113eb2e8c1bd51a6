"""The protocol's operations: writes records and claims, and validates them on reading.

A write succeeds, loses a race, or has an unknown outcome. A lost race is a value that the caller
must check. If the outcome is unknown (``MailboxUnavailable``), the underlying mailbox retries the
write. An earlier attempt may have succeeded although its answer was lost, so an object that already
exists is read back and compared.
"""

from collections.abc import Awaitable, Buffer, Callable, Iterable, Sequence
from contextlib import suppress
from functools import lru_cache

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.records import (
    MANIFEST_LIMIT,
    ROUND_LIMIT,
    SMALL_LIMIT,
    Beat,
    Claim,
    Manifest,
    RoundRecord,
    SnapshotRecord,
    Start,
    Wanted,
    expect_place,
)
from gradientmail.errors import MailboxRefused, ProtocolError
from gradientmail.mailbox.base import Mailbox, get_at_most
from gradientmail.upgrade import records as upgrade

REPAIR = "Restore the object from a copy of the mailbox; gradientmail verify lists all damage"
"""Error messages end with this advice when an object of the run cannot be read."""
LISTED_ROUNDS = 32
"""Frequent listings begin this many rounds back. A bucket with versions keeps a marker for each
deleted key, so a listing from round 0 would slow down as the run grows."""
SEAL = b'{"sealed":true}'
"""Takes the place of a round's record, so that the run ends before that round."""
CREATE_ATTEMPTS = 5
"""A write is tried this many times if the store says that the key exists but returns no object."""


class Exchange:
    """Reads and writes one run's JSON objects, such as its manifest, claims and round records.

    It is used on the background thread. ``PayloadCache`` transfers the tensors.
    """

    def __init__(self, mailbox: Mailbox) -> None:
        self.mailbox = mailbox
        self.run_id = ""
        """The manifest's ``run_id``. Once it is set, ``round`` refuses other runs' records."""
        self.fragments = 0
        """The run's fragments. Once they are set, ``round`` refuses a record out of its place."""

    async def manifest(self) -> Manifest | None:
        """The run's manifest, or None if absent. Raises ``ProtocolError`` if it is invalid."""
        with suppress(ProtocolError):
            return await self._read_record(layout.MANIFEST, MANIFEST_LIMIT, Manifest.from_bytes)
        # The invalid bytes may come from a proxy that answers in place of the store. While that
        # lasts, listings fail too. So read the manifest again after a listing has succeeded.
        await self.mailbox.list(layout.MANIFEST)
        return await self._read_record(layout.MANIFEST, MANIFEST_LIMIT, Manifest.from_bytes)

    async def create_manifest(self, manifest: Manifest) -> Manifest:
        """Create the run; return the stored manifest, which may be another node's."""
        data = manifest.to_bytes()
        if len(data) > MANIFEST_LIMIT:
            raise ValueError(f"{len(manifest.schema)} parameters are too many for a manifest")
        return await self._create(layout.MANIFEST, data, self.manifest) or manifest

    async def wanted(self) -> Wanted | None:
        """What the run's creator is uploading; None if that is absent or unreadable."""
        with suppress(ProtocolError):
            return await self._read_record(layout.WANTED, MANIFEST_LIMIT, Wanted.from_bytes)
        return None

    async def round(self, number: int) -> RoundRecord | None:
        """The record of a round; None before it is committed, and if it is sealed.

        If the object is not a valid round record, raises ``ProtocolError`` naming the key.
        """
        key = layout.round_key(number)
        record = await self._read_record(key, ROUND_LIMIT, _round_record)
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
        """Why a round's record cannot be read, with advice; empty if it is sound or not due yet."""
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

        The result is sorted. It includes a sealed round, and those whose record is invalid.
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

    async def commit(self, record: RoundRecord) -> RoundRecord | None:
        """Create the round's record; return the stored one, or None if the round is sealed.

        The stored record may be another node's. If it names the same payloads, this commit has
        landed: an earlier attempt's answer was lost, or another node committed the same bytes.
        """
        key = layout.round_key(record.round)
        data = record.to_bytes()
        _round_record(data)  # raise now: a stored record that nobody can read would block the run

        async def read() -> RoundRecord | bytes | None:
            found = await self.round(record.round)
            return SEAL if found is None and await self.is_sealed(record.round) else found

        stored = await self._create(key, data, read) or record
        return stored if isinstance(stored, RoundRecord) else None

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
        return await self._read_small(layout.snapshot_key(number, learner))

    async def _read_small(self, key: str) -> bytes | None:
        try:
            data = await get_at_most(self.mailbox, key, SMALL_LIMIT)
        except ProtocolError:
            return b""
        return None if data is None else bytes(data)

    async def beat(self, key: str) -> Beat | None:
        """The heartbeat under ``key``; None if it is gone or unreadable."""
        with suppress(ProtocolError):
            data = await self._read_small(key)
            if data is not None:
                return Beat.from_bytes(data)
        return None

    async def start(self, slot: int, own: Start) -> Start | None:
        """Store ``own`` if ``slot`` is free. Return what the slot holds; None if it is damaged."""
        if await self.mailbox.put_if_absent(layout.start_key(slot), own.to_bytes()):
            return own
        return await self.stored_start(slot)

    async def stored_start(self, slot: int) -> Start | None:
        """Return what ``slot`` holds; None if it is free or damaged."""
        with suppress(ProtocolError):
            return Start.from_bytes(await self._read_small(layout.start_key(slot)) or b"")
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
        data = await self._read_small(key)
        return data is not None and _learner_of(data) == learner

    async def last_claim(self, number: int | None, known: int = 1) -> tuple[int, str | None] | None:
        """Return the newest claim's number (from 1) and node, or None if there is no claim.

        If the claim cannot be decoded, the node is None, and the claimant never counts as live.
        The claims before number ``known`` are not read.
        """
        newest: tuple[int, str | None] | None = None
        attempt = max(known, 1)
        while True:
            data = await self._read_small(layout.claim_key(number, attempt))
            if data is None:
                return newest
            newest = (attempt, _learner_of(data))
            attempt += 1

    async def has_ended_unsealed(self, last: RoundRecord | None) -> bool:
        """Whether an earlier version has ended the run after its ``last`` round, without a seal."""
        if last is not None and last.format:
            return False
        return await upgrade.has_ended_before(self.mailbox, last.round + 1 if last else 0)

    async def seal(self, number: int) -> bool:
        """Seal round ``number`` unless it has a record. Return whether it is sealed."""
        is_created = await self.mailbox.put_if_absent(layout.round_key(number), SEAL)
        return is_created or await self.is_sealed(number)

    async def is_sealed(self, number: int) -> bool:
        """Whether a seal has taken the place of the record of round ``number``."""
        return await self._read_small(layout.round_key(number)) == SEAL

    # Removal

    async def keys(self, prefix: str, since: int = 0) -> Sequence[str]:
        """All keys under ``prefix``. If it is cut by round, ``since`` is the first round listed."""
        return await self.mailbox.list(prefix, after=layout.before_round(prefix, since))

    async def delete(self, keys: Iterable[str]) -> None:
        """Delete objects, ignoring any that are missing."""
        found = tuple(keys)
        if found:
            await self.mailbox.delete(found)


@lru_cache(maxsize=8)
def _round_record(data: bytes) -> RoundRecord | None:
    """Decode a round's record once for all nodes of a process: it may list a thousand nodes."""
    return None if data == SEAL else RoundRecord.from_bytes(data)


def _learner_of(claim: Buffer) -> str | None:
    try:
        return Claim.from_bytes(claim).learner
    except ProtocolError:
        return None
