"""Uploads and downloads payloads, and finds those that are still in memory.

A payload's key holds its hash, so storing it twice is harmless. Each payload that is made or
fetched here stays cached for as long as anything refers to it. So a node never downloads a payload
that it still has, and two users of one version share one buffer.
"""

from collections.abc import Awaitable, Buffer, Callable
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass, field
from weakref import WeakValueDictionary

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.exchange import CREATE_ATTEMPTS
from gradientmail.core.exchange.payload import PayloadLayout, sha256_hex
from gradientmail.core.exchange.records import Ref
from gradientmail.core.exchange.sealing import Payload, PayloadBuffer, Sealed
from gradientmail.errors import PayloadCorrupt, ProtocolError
from gradientmail.mailbox.base import Mailbox, get_at_most
from gradientmail.mailbox.download import Download, downloading
from gradientmail.utils.buffers import Take, show
from gradientmail.utils.clock import Offload

type _Downloading = Awaitable[Buffer | None]


def _untimed(download: _Downloading, _nbytes: int) -> _Downloading:
    return download


@dataclass(eq=False)
class PayloadCache:
    """Uploads and downloads one mailbox's payloads, and reuses those that are still in memory.

    It is used on the background thread, except for ``forget``.
    """

    mailbox: Mailbox
    _: KW_ONLY
    offload: Offload
    """Runs the hashing and compression."""
    take: Take
    """Allocates buffers."""
    compressed: bool = False
    """Whether payloads are written with zstd."""
    timed: Callable[[_Downloading, int], _Downloading] = _untimed
    """Wraps each download to time it, given the download and the uncompressed size in bytes."""
    _held: WeakValueDictionary[str, Payload] = field(default_factory=WeakValueDictionary)

    async def seal(
        self, unsealed: PayloadBuffer, key_of: Callable[[str, str], str], take: Take | None = None
    ) -> Sealed:
        """Compress and hash a payload for ``store``, under the key ``key_of(sha256, ext)``.

        The payload must be complete. If given, ``take`` supplies the buffers for compression.
        """
        return await self.offload(self._seal, unsealed, key_of, take or self.take)

    def hold_unstored(
        self, unsealed: PayloadBuffer, key_of: Callable[[str, str], str], digest: str
    ) -> Payload:
        """Cache a payload that is not uploaded, under the key ``key_of(digest, ext)``."""
        ref = Ref(key_of(digest, layout.RAW_EXT), digest, unsealed.buffer.nbytes)
        payload = self.hold(ref, unsealed.buffer, unsealed.layout)
        payload.is_exclusive = True
        return payload

    def _seal(
        self, unsealed: PayloadBuffer, key_of: Callable[[str, str], str], take: Take
    ) -> Sealed:
        stored = unsealed.buffer
        extension = layout.RAW_EXT
        if self.compressed:
            from gradientmail.core.exchange.compression import compress

            stored = compress(unsealed.layout, stored, take)
            extension = layout.ZSTD_EXT
        digest = sha256_hex(stored)
        ref = Ref(key=key_of(digest, extension), sha256=digest, size=stored.nbytes)
        return Sealed(ref, unsealed.buffer, stored, unsealed.layout)

    async def sha256(self, buffer: memoryview) -> str:
        """The sha256 of ``buffer`` in hexadecimal digits."""
        return await self.offload(sha256_hex, buffer)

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
        payload.is_exclusive = all(ended() for ended in sealed.upload_releases)
        return payload

    async def _put(self, sealed: Sealed) -> bool:
        """Upload the payload; return whether this call created the object."""
        view, ended = show(sealed.stored)
        sealed.upload_releases.append(ended)
        storing = self.mailbox.put_if_absent(sealed.ref.key, view)
        del view  # from here on only the store refers to it, which ``ended`` reports
        return await storing

    async def _is_stored_intact(self, sealed: Sealed) -> bool:
        """Whether the existing object has exactly these bytes. A disk may have damaged it."""
        try:
            stored = await self.download(sealed.ref, sealed.layout)
            if stored is not None:
                await self.offload(_check, stored, sealed.ref)
        except PayloadCorrupt:
            return False
        return stored is not None

    def hold(self, ref: Ref, buffer: memoryview, payload_layout: PayloadLayout) -> Payload:
        """Cache a payload that this node has made, so that ``fetch`` need not download it."""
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
            stored = await self.download(ref, payload_layout, download)
            if stored is not None:
                payload = await self.open(stored, ref, payload_layout, download.take or self.take)
        return payload

    async def fetch_surely(
        self, ref: Ref, payload_layout: PayloadLayout, download: Download | None = None
    ) -> Payload | None:
        """Like ``fetch``, but download a damaged payload once more: the link may be at fault."""
        with suppress(PayloadCorrupt):
            return await self.fetch(ref, payload_layout, download)
        return await self.fetch(ref, payload_layout, download)

    async def open(
        self, stored: memoryview, ref: Ref, payload_layout: PayloadLayout, take: Take
    ) -> Payload:
        """Return downloaded bytes as a cached payload. Raises ``PayloadCorrupt`` like ``fetch``."""
        payload = await self.offload(_open, stored, ref, payload_layout, take)
        self._held[ref.key] = payload
        return payload

    async def download(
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
        buffer = stored
        if ref.key.endswith(layout.ZSTD_EXT):
            from gradientmail.core.exchange.compression import decompress

            buffer = decompress(payload_layout, stored, take)
        return Payload(ref, buffer, payload_layout.check(buffer))
    except PayloadCorrupt as error:
        raise PayloadCorrupt(f"{ref.key}: {error}") from None
