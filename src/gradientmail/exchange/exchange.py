"""The protocol's operations: writes records and payloads, and validates them on reading.

A write succeeds, loses a race, or has an unknown outcome. A lost race is a value that the caller
must check. If the outcome is unknown (``MailboxUnavailable``), the underlying mailbox retries the
write. An earlier attempt may have succeeded although its answer was lost, so an object that already
exists is read back and compared.

Each payload that the exchange makes or fetches stays cached for as long as anything refers to it.
So the exchange never downloads a payload that is still in memory, and two users of one version
share one buffer.
"""

import asyncio
from collections.abc import Awaitable, Buffer, Callable, Iterable, Sequence
from contextlib import suppress
from functools import lru_cache
from weakref import WeakValueDictionary

from gradientmail.clock import Offload
from gradientmail.errors import MailboxRefused, PayloadCorrupt, ProtocolError
from gradientmail.exchange import compression, layout
from gradientmail.exchange.payload import PayloadLayout, sha256_hex
from gradientmail.exchange.records import (
    MANIFEST_LIMIT,
    ROUND_LIMIT,
    SMALL_LIMIT,
    Beat,
    Claim,
    Manifest,
    Ref,
    RoundRecord,
    SnapshotRecord,
    Start,
    Wanted,
)
from gradientmail.exchange.sealing import Payload, PayloadBuffer, Sealed
from gradientmail.mailbox.base import Mailbox, get_at_most
from gradientmail.mailbox.download import Download, downloading
from gradientmail.runtime.buffers import Take, show

REPAIR = "Put the object back from a copy of the mailbox; gradientmail verify lists all damage"
"""Error messages end with this advice when an object of the run cannot be read."""
LISTED_ROUNDS = 32
"""Frequent listings begin this many rounds back. A bucket with versions keeps a marker for each
deleted key, so a listing from round 0 would slow down as the run grows."""
CREATE_ATTEMPTS = 5
"""A write is tried this many times if the store says that the key exists but returns no object."""


type _Downloading = Awaitable[Buffer | None]


def _untimed(download: _Downloading, _nbytes: int) -> _Downloading:
    return download


class Exchange:
    """Reads and writes one run in one mailbox. Used on the loop's thread, except for ``forget``."""

    def __init__(
        self, mailbox: Mailbox, *, offload: Offload, take: Take, compressed: bool = False
    ) -> None:
        """If ``compressed`` is set, payloads are written with zstd.

        ``take`` allocates buffers. ``offload`` runs the hashing and compression.
        """
        self.mailbox = mailbox
        self.take = take
        self.run_id = ""
        """The manifest's ``run_id``. Once it is set, ``round`` refuses other runs' records."""
        self.timed: Callable[[_Downloading, int], _Downloading] = _untimed
        """Wraps each download of a payload to time it. It also gets the uncompressed size."""
        self._offload = offload
        self._extension = layout.ZSTD_EXT if compressed else layout.RAW_EXT
        self._held: WeakValueDictionary[str, Payload] = WeakValueDictionary()

    # Payloads

    async def seal(
        self, unsealed: PayloadBuffer, key_of: Callable[[str, str], str], take: Take | None = None
    ) -> Sealed:
        """Compress if asked to, hash, and make the key: ``key_of(sha256, ext)``.

        The payload must be complete. If given, ``take`` supplies the buffers for compression.
        """
        return await self._offload(self._seal, unsealed, key_of, take or self.take)

    def keep(
        self, unsealed: PayloadBuffer, key_of: Callable[[str, str], str], digest: str
    ) -> Payload:
        """Hold a payload under ``digest`` without storing it."""
        ref = Ref(key_of(digest, layout.RAW_EXT), digest, unsealed.buffer.nbytes)
        payload = self.hold(ref, unsealed.buffer, unsealed.layout)
        payload.is_exclusive = True
        return payload

    def _seal(
        self, unsealed: PayloadBuffer, key_of: Callable[[str, str], str], take: Take
    ) -> Sealed:
        stored = unsealed.buffer
        if self._extension == layout.ZSTD_EXT:
            stored = compression.compress(unsealed.layout, stored, take)
        digest = sha256_hex(stored)
        ref = Ref(key=key_of(digest, self._extension), sha256=digest, size=stored.nbytes)
        return Sealed(ref, unsealed.buffer, stored, unsealed.layout)

    async def sha256(self, buffer: memoryview) -> str:
        """The sha256 of ``buffer`` in hexadecimal digits."""
        return await self._offload(sha256_hex, buffer)

    async def plain_sha256(self, payload: Payload) -> str:
        """The sha256 of a payload's uncompressed bytes, even if it was stored compressed."""
        plain = payload.ref.key.endswith(layout.RAW_EXT)
        return payload.ref.sha256 if plain else await self.sha256(payload.buffer)

    async def store(self, sealed: Sealed) -> Payload:
        """Upload the payload. Its key holds its hash, so an existing copy counts as success.

        A damaged object under that key is replaced.
        """
        for _ in range(CREATE_ATTEMPTS):
            if await self._put(sealed) or await self._is_stored_intact(sealed):
                break
            await self.mailbox.delete((sealed.ref.key,))
        else:
            raise PayloadCorrupt(f"{sealed.ref.key} is damaged, and cannot be replaced")
        payload = self.hold(sealed.ref, sealed.buffer, sealed.layout)
        payload.is_exclusive = all(ended() for ended in sealed.shown)
        return payload

    async def _put(self, sealed: Sealed) -> bool:
        """Upload the payload; return whether this call created the object."""
        view, ended = show(sealed.stored)
        sealed.shown.append(ended)
        storing = self.mailbox.put_if_absent(sealed.ref.key, view)
        del view  # from here on only the store refers to it, which ``ended`` reports
        return await storing

    async def _is_stored_intact(self, sealed: Sealed) -> bool:
        """Whether the existing object has exactly these bytes. A disk may have damaged it."""
        try:
            stored = await self._download(sealed.ref, sealed.layout)
            if stored is not None:
                await self._offload(_check, stored, sealed.ref)
        except PayloadCorrupt:
            return False
        return stored is not None

    def hold(self, ref: Ref, buffer: memoryview, payload_layout: PayloadLayout) -> Payload:
        """Remember a payload that was made here instead of fetched."""
        payload = Payload(ref, buffer, payload_layout.slots)
        self._held[ref.key] = payload
        return payload

    def forget(self, payload: Payload) -> None:
        """Drop the payload from the cache, because its buffer will be overwritten."""
        self._held.pop(payload.ref.key, None)

    def held(self, ref: Ref) -> Payload | None:
        """The cached payload, or None if nothing in this process refers to it any more."""
        payload = self._held.get(ref.key)
        return payload if payload is not None and payload.ref == ref else None

    async def fetch(
        self, ref: Ref, payload_layout: PayloadLayout, download: Download | None = None
    ) -> Payload | None:
        """Fetch a payload and check it against ``ref`` and the layout. Return None if it is gone.

        Raises ``PayloadCorrupt`` naming the key.
        """
        payload = self.held(ref)
        if payload is None:
            download = download or Download()
            stored = await self._download(ref, payload_layout, download)
            if stored is not None:
                payload = await self._open(stored, ref, payload_layout, download.take or self.take)
        return payload

    async def recognize(self, unsealed: PayloadBuffer, keys: Iterable[str]) -> Payload | None:
        """Hold a complete payload that is in memory, if one of ``keys`` has its hash."""
        for key in keys:
            stored = unsealed.buffer
            if key.endswith(layout.ZSTD_EXT):
                stored = await self._offload(
                    compression.compress, unsealed.layout, stored, self.take
                )
            digest = await self.sha256(stored)
            if digest in key:
                return self.hold(Ref(key, digest, stored.nbytes), unsealed.buffer, unsealed.layout)
        return None

    async def prefetch(
        self, key: str, sha256: str, payload_layout: PayloadLayout
    ) -> Payload | None:
        """Fetch a payload that no record names yet; None unless it is sound and has this layout."""
        with suppress(PayloadCorrupt):
            expected = Ref(key, sha256, payload_layout.nbytes)
            stored = await self._download(expected, payload_layout)
            if stored:
                ref = Ref(key, sha256, stored.nbytes)  # smaller if it is compressed
                return await self._open(stored, ref, payload_layout, self.take)
        return None

    async def fetch_surely(
        self, ref: Ref, payload_layout: PayloadLayout, download: Download | None = None
    ) -> Payload | None:
        """Like ``fetch``, but download a damaged payload once more: the link may be at fault."""
        with suppress(PayloadCorrupt):
            return await self.fetch(ref, payload_layout, download)
        return await self.fetch(ref, payload_layout, download)

    async def examine[T](
        self, ref: Ref, payload_layout: PayloadLayout, look: Callable[[Payload], Awaitable[T]]
    ) -> tuple[Payload, T] | None:
        """Fetch a payload, and return it with the result of ``look(payload)``.

        ``look`` may run while the hash is still being checked, so it must tolerate any bytes.
        """
        payload = self.held(ref)
        if payload is None:
            stored = await self._download(ref, payload_layout)
            if stored is None:
                return None
            plain = not ref.key.endswith(layout.ZSTD_EXT)
            if plain and ref.size == payload_layout.nbytes and payload_layout.matches(stored):
                payload = Payload(ref, stored, payload_layout.slots)
                looking = asyncio.ensure_future(look(payload))
                try:
                    await self._offload(_check, stored, ref)
                finally:
                    await asyncio.gather(looking, return_exceptions=True)
                self._held[ref.key] = payload
                try:
                    return payload, looking.result()
                finally:
                    del looking  # its error refers to this frame, and keeps the payload alive
            payload = await self._open(stored, ref, payload_layout, self.take)
        return payload, await look(payload)

    async def _open(
        self, stored: memoryview, ref: Ref, payload_layout: PayloadLayout, take: Take
    ) -> Payload:
        payload = await self._offload(_open, stored, ref, payload_layout, take)
        self._held[ref.key] = payload
        return payload

    async def _download(
        self, ref: Ref, payload_layout: PayloadLayout, download: Download | None = None
    ) -> memoryview | None:
        """Download the bytes under ``ref``'s key; None if they are gone.

        Raises ``PayloadCorrupt`` if they are too large for ``ref`` or for this layout.
        """
        overhead = payload_layout.nbytes // 64 + 4096  # for zstd, or another writer's header
        if ref.size > payload_layout.nbytes + overhead:
            raise PayloadCorrupt(
                f"{ref.key}: its recorded size, {ref.size} bytes, is too large for tensors of "
                f"{payload_layout.nbytes} bytes"
            )
        try:
            with downloading(download or Download()):
                getting = get_at_most(self.mailbox, ref.key, ref.size)
                stored = await self.timed(getting, payload_layout.nbytes)
        except ProtocolError as error:
            raise PayloadCorrupt(str(error)) from None
        return None if stored is None else memoryview(stored).cast("B")

    # Records, created once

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
        """The record of a round, None before it is committed.

        If the object is not a valid round record, raises ``ProtocolError`` naming the key.
        """
        key = layout.round_key(number)
        record = await self._read_record(key, ROUND_LIMIT, _round_record)
        if record is not None and self.run_id and record.run not in ("", self.run_id):
            raise ProtocolError(
                f"{key} is a commit of another run than that of {layout.MANIFEST}. If the other "
                "records are too, put back the right manifest. Otherwise it comes from a deleted "
                "run whose nodes still ran: stop those nodes, and delete this object"
            )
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

        The result is sorted. It includes rounds whose record is invalid.
        """
        after = layout.round_key(number - 1) if number else ""
        keys = await self.mailbox.list(layout.ROUNDS, after=after)
        found = (layout.parse_round_key(key) for key in keys)
        return sorted(listed for listed in found if listed is not None)

    async def _read_record[R](self, key: str, limit: int, decode: Callable[[bytes], R]) -> R | None:
        data = await get_at_most(self.mailbox, key, limit)
        try:
            return None if data is None else decode(bytes(data))
        except ProtocolError as error:
            advice = REPAIR
            if key == layout.MANIFEST:
                advice += ". If it is another program's file, pass another address"
            raise ProtocolError(f"{key} cannot be read: {error}. {advice}") from None

    async def commit(self, record: RoundRecord) -> RoundRecord:
        """Create the round's record; return the stored record, which may be another node's.

        If an existing record names the same payloads, this commit has landed. Either an earlier
        attempt succeeded and its answer was lost, or another node committed the same bytes.
        """
        key = layout.round_key(record.round)
        data = record.to_bytes()
        _round_record(data)  # raise now: a stored record that nobody can read would block the run
        return await self._create(key, data, lambda: self.round(record.round)) or record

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
        """The raw snapshot record of a learner; the closer decodes and judges it.

        An oversized object reads as empty, which the closer rejects.
        """
        return await self._read_small(layout.snapshot_key(number, learner))

    async def _read_small(self, key: str) -> bytes | None:
        try:
            data = await get_at_most(self.mailbox, key, SMALL_LIMIT)
        except ProtocolError:
            return b""
        return None if data is None else bytes(data)

    async def beat(self, key: str) -> Beat | None:
        """The beat under ``key``; None if it is gone or unreadable."""
        with suppress(ProtocolError):
            data = await self._read_small(key)
            if data is not None:
                return Beat.from_bytes(data)
        return None

    async def start(self, slot: int, own: Start) -> Start | None:
        """Store ``own`` if ``slot`` is free. Return what the slot holds; None if it is damaged."""
        key = layout.start_key(slot)
        if await self.mailbox.put_if_absent(key, own.to_bytes()):
            return own
        with suppress(ProtocolError):
            return Start.from_bytes(await self._read_small(key) or b"")
        return None

    async def put_snapshot(self, record: SnapshotRecord) -> bool:
        """Create the record of a snapshot whose payload is stored; False if a record exists."""
        key = layout.snapshot_key(record.round, record.learner)
        return await self.mailbox.put_if_absent(key, record.to_bytes())

    async def snapshots(self, since: int = 0) -> list[tuple[int, str]]:
        """List the round and learner of each snapshot record from round ``since`` on."""
        keys = await self.keys(layout.SNAPSHOTS, since)
        parsed = (layout.parse_snapshot_key(key) for key in keys)
        return [found for found in parsed if found is not None]

    async def claim(self, number: int | None, attempt: int, learner: str) -> bool:
        """Try to create a claim on round ``number``, and return whether this learner holds it.

        If ``number`` is None, the claim is on creating the run. An existing claim counts if it
        names this learner: it comes from an attempt whose answer was lost, or from before a
        restart.
        """
        key = layout.claim_key(number, attempt)
        if await self.mailbox.put_if_absent(key, Claim(learner).to_bytes()):
            return True
        data = await self._read_small(key)
        return data is not None and _learner_of(data) == learner

    async def last_claim(self, number: int | None, known: int = 1) -> tuple[int, str | None] | None:
        """Return the newest claim's number (from 1) and learner, or None if there is no claim.

        If the claim cannot be decoded, the learner is None, and the claimant never counts as live.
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
def _round_record(data: bytes) -> RoundRecord:
    """Decode a round's record once for all nodes of a process: it may list a thousand learners."""
    return RoundRecord.from_bytes(data)


def _learner_of(claim: Buffer) -> str | None:
    try:
        return Claim.from_bytes(claim).learner
    except ProtocolError:
        return None


def _check(stored: memoryview, ref: Ref) -> None:
    """Check stored bytes against their ref."""
    if stored.nbytes != ref.size:
        raise PayloadCorrupt(f"{ref.key}: {stored.nbytes} bytes, its record says {ref.size}")
    if sha256_hex(stored) != ref.sha256:
        raise PayloadCorrupt(f"{ref.key}: the bytes do not hash to the sha256 of its record")


def _open(stored: memoryview, ref: Ref, payload_layout: PayloadLayout, take: Take) -> Payload:
    """Check stored bytes against their ref, decompress, check the tensors."""
    _check(stored, ref)
    try:
        compressed = ref.key.endswith(layout.ZSTD_EXT)
        buffer = compression.decompress(payload_layout, stored, take) if compressed else stored
        return Payload(ref, buffer, payload_layout.check(buffer))
    except PayloadCorrupt as error:
        raise PayloadCorrupt(f"{ref.key}: {error}") from None
