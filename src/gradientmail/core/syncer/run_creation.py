"""How nodes that find no run in the mailbox agree on one, the *creator*, that creates it.

The holder of the newest creation claim uploads the initial weights and then the *manifest*, which
lists the run's tensors and options. The first manifest stored defines the run, and the other nodes
wait for it. If the uploads stall, or the creator's lease ends, a waiting node takes the next claim
and creates the run itself.
"""

import itertools
import math
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from gradientmail.core.algorithm.options import PublishedOptions
from gradientmail.core.exchange import layout
from gradientmail.core.exchange.exchange import Exchange
from gradientmail.core.exchange.payload_cache import PayloadCache
from gradientmail.core.exchange.records import (
    BEAT_SECONDS,
    Beat,
    Manifest,
    Ref,
)
from gradientmail.core.exchange.sealing import Payload, PayloadBuffer, Sealed
from gradientmail.core.run import Fragment
from gradientmail.core.syncer.run_discovery import find_manifest
from gradientmail.core.syncer.settings import Settings
from gradientmail.core.syncer.waits import SLOWEST_UPLOAD
from gradientmail.events import Callback, WaitingForCreator
from gradientmail.events.reporting import is_due
from gradientmail.utils.clock import Clock

STALLED_POLLS = 30
"""A creator that stores no payload is replaced after this many poll intervals at the earliest."""
ABSENT_SECONDS = 5.0
"""A creator is gone after this many seconds without a lease. A mount may show leases late."""
OUTAGE_SECONDS = 5.0
"""If a poll is later than this many seconds, the rest does not count toward a lease's timeout."""
FIRST_REPORT_POLLS = 5
"""A node reports its wait for the creator after this many polls, and then at doubling intervals."""


@dataclass(frozen=True)
class Draft:
    """All that a node needs to create a run: the options, the fragments and the initial weights."""

    algorithm: PublishedOptions
    fragments: Sequence[Fragment]
    buffers: Sequence[memoryview]
    """The initial weights of each fragment, as uncompressed payloads."""


class CreatorProgress(NamedTuple):
    """How far another node, which holds a lease, has come in creating the run."""

    claim: int
    """The number of that node's creation claim. It rises whenever a node takes over."""
    keys: set[str]
    """The keys of the initial weights that are stored so far."""


class CreatorWatch:
    """Waits for the manifest, and makes this node the creator if no live node is creating it."""

    def __init__(
        self, exchange: Exchange, clock: Clock, settings: Settings, largest: int, emit: Callback
    ) -> None:
        """``largest`` is the largest fragment's size in bytes. It sets an upload's timeout."""
        self._exchange = exchange
        self._clock = clock
        self._settings = settings
        self._emit = emit
        self._max_wait = max(STALLED_POLLS * settings.poll_interval, largest / SLOWEST_UPLOAD)
        self._polls = itertools.count(1)

    async def wait[T](
        self, find_work: Callable[[CreatorProgress], Awaitable[T | None]]
    ) -> Manifest | T | None:
        """Return the manifest, or None if this node is to create the run.

        Each poll that finds a live creator calls ``find_work``. If that returns anything but None,
        so does this method, and the caller may then wait again.

        Raises ``ProtocolError`` if a run has lost its manifest, because a new one could differ
        from the options that running nodes use.
        """
        exchange = self._exchange
        settings = self._settings
        longest_poll = settings.poll_interval + min(OUTAGE_SECONDS, settings.lease_timeout / 4)
        upload_timer = _StallTimer(self._clock)
        lease_timer = _StallTimer(self._clock, longest_poll)
        attempt = 0
        for polls in self._polls:
            manifest = await find_manifest(exchange)
            if manifest is not None:
                return manifest
            keys = set(filter(_is_init, await exchange.keys(layout.BLOBS_INIT)))
            attempt, creator = await exchange.last_claim(None, attempt) or (0, None)
            if creator == settings.learner:
                break
            beats = sorted(await exchange.keys(layout.beats_prefix(creator))) if creator else []
            is_gone = await self._is_gone(beats, lease_timer.seconds((attempt, len(keys), beats)))
            if (
                not attempt
                or upload_timer.seconds((attempt, len(keys))) > self._max_wait
                or is_gone
            ):
                if await exchange.claim(None, attempt + 1, settings.learner):
                    break
            elif beats and creator and is_due(polls, FIRST_REPORT_POLLS):
                self._emit(WaitingForCreator(learner=creator, uploads=len(keys)))
            progress = CreatorProgress(attempt, keys)
            if beats and (work := await find_work(progress)) is not None:
                return work
            await self._clock.sleep(min(settings.shortest_poll * polls, settings.poll_interval))
        return None

    async def _is_gone(self, beats: Sequence[str], silent_seconds: float) -> bool:
        """Whether the creator's lease has ended, given its heartbeats' keys and its silence."""
        if not beats:
            return silent_seconds > ABSENT_SECONDS
        if silent_seconds <= self._settings.lease_timeout:
            return False
        # The creator may renew its lease less often than this node does.
        beat = await self._exchange.beat(beats[-1]) or Beat()
        return silent_seconds > 2 * (beat.every or BEAT_SECONDS)


class _StallTimer:
    """A timer that restarts when a value changes. It counts up to ``most`` seconds per call."""

    def __init__(self, clock: Clock, most: float = math.inf) -> None:
        self._clock = clock
        self._most = most
        self._since = clock.now()
        self._asked = self._since
        self._value: object = None

    def seconds(self, value: object) -> float:
        """Return the seconds for which the calls have passed this same ``value``."""
        now = self._clock.now()
        self._since += max(now - self._asked - self._most, 0.0)
        if value != self._value:
            self._value = value
            self._since = now
        self._asked = now
        return now - self._since


def _is_init(key: str) -> bool:
    """Whether ``key`` names a fragment's initial weights, rather than a stray object."""
    blob = layout.parse_blob_key(key)
    return blob is not None and blob.kind == "init"


type Seal = Callable[[int], Awaitable[Sealed]]
"""Returns the initial weights of the fragment with this index, ready for upload."""
type Upload = Callable[[tuple[Ref, ...], Seal], Awaitable[None]]
"""Gets the initial weights stored that the references name, one for each fragment."""


class InitialUpload:
    """Stores a new run's initial weights, and then its manifest."""

    def __init__(
        self, exchange: Exchange, payloads: PayloadCache, draft: Draft, upload: Upload | None = None
    ) -> None:
        """By default, the fragments are uploaded in turn. So are those that ``upload`` omits."""
        self._exchange = exchange
        self._payloads = payloads
        self._draft = draft
        self._upload = upload or partial(upload_in_turn, payloads.store)
        self._sealed = dict[int, Sealed]()

    async def create(
        self, store_manifest: Callable[[tuple[Ref, ...]], Awaitable[Manifest]]
    ) -> tuple[Manifest, list[Payload]]:
        """Return the manifest that was stored first, and this node's weights as payloads.

        Initial weights that the manifest does not name are deleted. They come from creators that
        died, or from this node if another node's manifest was stored first.
        """
        exchange = self._exchange
        fragments = self._draft.fragments
        refs = tuple([(await self._seal(fragment.index)).ref for fragment in fragments])
        await self._upload(refs, self._seal)
        # During the uploads, a launch script may have cleared the address, or a node of a deleted
        # run may have committed.
        uploaded = set(await exchange.keys(layout.BLOBS_INIT))
        stored = await find_manifest(exchange)
        if stored is None:
            for index, ref in enumerate(refs):
                if ref.key not in uploaded:
                    await self._payloads.store(await self._seal(index))
            stored = await store_manifest(refs)
        await self._delete_unused(stored)
        layouts = [fragment.theta for fragment in fragments]
        return stored, list(map(self._payloads.hold, refs, self._draft.buffers, layouts))

    async def _seal(self, index: int) -> Sealed:
        if index in self._sealed:
            return self._sealed[index]
        unsealed = PayloadBuffer(self._draft.buffers[index], self._draft.fragments[index].theta)
        sealed = await seal_initial(self._payloads, index, unsealed)
        # Large compressed copies would add up to a second model.
        if sealed.stored is sealed.buffer or sealed.stored.nbytes < 2**20:
            self._sealed[index] = sealed
        return sealed

    async def _delete_unused(self, stored: Manifest) -> None:
        initial_keys = set(filter(_is_init, await self._exchange.keys(layout.BLOBS_INIT)))
        unused = initial_keys - {ref.key for ref in stored.init}
        # During a pause of this node, another run may have taken the place of this one.
        if unused and await self._exchange.manifest() == stored:
            await self._exchange.delete(sorted(unused))


async def upload_in_turn(
    store: Callable[[Sealed], Awaitable[object]], refs: tuple[Ref, ...], seal: Seal
) -> None:
    """Pass each fragment's initial weights to ``store``, one fragment at a time."""
    for index in range(len(refs)):
        await store(await seal(index))


async def seal_initial(payloads: PayloadCache, fragment: int, unsealed: PayloadBuffer) -> Sealed:
    """Return a fragment's initial weights with their hash and key, ready for upload."""
    return await payloads.seal(unsealed, partial(layout.init_blob_key, fragment))
