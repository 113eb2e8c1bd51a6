"""What a joining node does with its own model's weights, to shorten its wait."""

from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from gradientmail.core.exchange import layout
from gradientmail.core.exchange.exchange import Exchange
from gradientmail.core.exchange.payload import PayloadLayout
from gradientmail.core.exchange.payload_cache import PayloadCache
from gradientmail.core.exchange.records import Manifest, Ref
from gradientmail.core.exchange.sealing import Payload, PayloadBuffer
from gradientmail.core.run import Fragment, Run
from gradientmail.core.syncer.polling.commit_log import CommitLog
from gradientmail.core.syncer.run_creation import CreatorProgress, CreatorWatch, seal_initial
from gradientmail.core.syncer.run_discovery import newest_ref
from gradientmail.errors import PayloadCorrupt
from gradientmail.features.first_upload.shared_upload import FirstUpload, Wanted, read_wanted


@dataclass(frozen=True, slots=True)
class OwnWeights:
    """Offers a model's weights to a run's creator, and takes them in place of equal downloads.

    Used on the training thread.
    """

    exchange: Exchange
    payloads: PayloadCache
    copy: Callable[[Fragment], PayloadBuffer]
    """Copies a fragment out of the model."""
    hold: Callable[[Fragment, Coroutine[Any, Any, Payload | None]], Awaitable[Payload | None]]
    """Runs a coroutine on the background thread, and keeps its payload at hand."""
    on_loop: Callable[[Coroutine[Any, Any, Any]], Awaitable[Any]]

    async def help_creator(
        self,
        watch: CreatorWatch,
        fragments: Sequence[Fragment],
        part_in: Callable[[tuple[Ref, ...]], FirstUpload],
    ) -> Manifest | None:
        """Wait as ``watch`` does. Meanwhile, help to upload the first weights, or get them."""
        seen_claims = set[int]()
        seen_keys = set[str]()

        async def find_work(progress: CreatorProgress) -> Wanted | str | None:
            if progress.claim not in seen_claims and (wanted := await read_wanted(self.exchange)):
                seen_claims.add(progress.claim)
                return wanted
            return min(progress.keys - seen_keys, default=None)

        upload = None
        while isinstance(found := await self.on_loop(watch.wait(find_work)), Wanted | str):
            if isinstance(found, str):
                seen_keys.add(found)
                await self._prefetch(found, fragments)
                continue
            upload = part_in(found.init)
            for fragment in fragments:
                sealed = await self.on_loop(
                    seal_initial(self.payloads, fragment.index, self.copy(fragment))
                )
                if payload := await self.hold(fragment, upload.contribute(sealed)):
                    seen_keys.add(payload.ref.key)
                del sealed, payload  # before the next copy is made
        if upload is not None:  # this node may have claimed after the creator's cleanup
            await self.on_loop(upload.clear())
        return found

    async def _prefetch(self, key: str, fragments: Sequence[Fragment]) -> None:
        """Get an uploaded initial payload, from the local model if that has the same weights."""
        blob = layout.parse_blob_key(key)
        if blob is None or blob.index >= len(fragments):
            return
        fragment = fragments[blob.index]
        if not await self._take(fragment, [key]):
            await self.hold(fragment, prefetch(self.payloads, key, blob.sha256, fragment.theta))

    async def spare_downloads(self, run: Run, commit_log: CommitLog) -> None:
        """Hold each fragment of the model that the run has too."""
        for fragment in run.fragments:
            if not self.payloads.held(run.manifest.init[fragment.index]):
                await self._take(fragment, useful_keys(run, commit_log, fragment.index))

    async def _take(self, fragment: Fragment, keys: list[str]) -> bool:
        """Copy the model's fragment, and keep it if its hash is among ``keys``; return if so."""
        return (
            await self.hold(fragment, recognize(self.payloads, self.copy(fragment), keys))
            is not None
        )


async def recognize(
    payloads: PayloadCache, unsealed: PayloadBuffer, keys: Iterable[str]
) -> Payload | None:
    """Hold a complete payload that is in memory, if one of ``keys`` has its hash."""
    for key in keys:
        stored = unsealed.buffer
        if key.endswith(layout.ZSTD_EXT):
            from gradientmail.core.exchange.compression import compress

            stored = await payloads.offload(compress, unsealed.layout, stored, payloads.take)
        digest = await payloads.sha256(stored)
        if digest in key:
            return payloads.hold(Ref(key, digest, stored.nbytes), unsealed.buffer, unsealed.layout)
    return None


async def prefetch(
    payloads: PayloadCache, key: str, sha256: str, payload_layout: PayloadLayout
) -> Payload | None:
    """Fetch a payload that no record names yet; None unless it is sound and has this layout."""
    with suppress(PayloadCorrupt):
        expected = Ref(key, sha256, payload_layout.nbytes)
        stored = await payloads.download(expected, payload_layout)
        if stored:
            ref = Ref(key, sha256, stored.nbytes)  # smaller if it is compressed
            return await payloads.open(stored, ref, payload_layout, payloads.take)
    return None


def useful_keys(run: Run, commit_log: CommitLog, fragment: int) -> list[str]:
    """The keys of parameters that would spare a joining node the download of a whole fragment."""
    keys = [newest_ref(run, commit_log, fragment).key]
    record = commit_log.newest(fragment)
    if record is not None and run.storage.base(record) == 0:
        keys.append(run.manifest.init[fragment].key)
    return keys
