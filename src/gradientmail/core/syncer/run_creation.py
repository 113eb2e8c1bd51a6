"""How nodes that find no run in the mailbox agree on one, the *creator*, that creates it.

The holder of the newest creation claim uploads the initial parameters and then the *manifest*,
which lists the run's tensors and options. The first manifest stored defines the run. The other
nodes wait for it. If the uploads stall, or the
creator's lease ends, a waiting node takes the next claim and creates the run itself.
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
ABSENT_SECONDS = 5.0
"""A creator is gone after this many seconds without a lease. A mount may show leases late."""
OUTAGE_SECONDS = 5.0
"""One poll counts at most this many seconds toward a lease's timeout: more may be an outage."""
FIRST_REPORT_POLLS = 5
"""A node reports its wait for the creator after this many polls, and then at doubling intervals."""


@dataclass(frozen=True)
class Draft:
    """All that a node needs to create a run: the options, the fragments and the initial weights."""

    algorithm: PublishedOptions
    fragments: Sequence[Fragment]
    buffers: Sequence[memoryview]
    """The initial parameters of each fragment."""


class Creating(NamedTuple):
    """How far another node, which holds a lease, has come in creating the run."""

    attempt: int
    """The number of its claim."""
    keys: set[str]
    """The initial payloads so far."""


class CreatorWatch:
    """Waits for the manifest, and claims the run's creation if no live node is at it."""

    def __init__(
        self, exchange: Exchange, clock: Clock, settings: Settings, largest: int, emit: Callback
    ) -> None:
        """The timeout for the creator's uploads grows with the ``largest`` fragment's bytes."""
        self._exchange = exchange
        self._clock = clock
        self._settings = settings
        self._emit = emit
        self._max_wait = max(
            STALLED_POLLS * settings.poll_interval, settings.byte_scale * largest / SLOWEST_UPLOAD
        )
        self._polls = itertools.count(1)

    async def wait[T](
        self, find_work: Callable[[Creating], Awaitable[T | None]]
    ) -> Manifest | T | None:
        """Return the manifest, or None if this node is to create the run.

        If ``find_work`` finds something to do meanwhile, return that. The wait may then be
        repeated. A run that has lost its manifest raises ``ProtocolError``, because a new manifest
        could differ from the options that running nodes use.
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
            if beats and (work := await find_work(Creating(attempt, keys))) is not None:
                return work
            await self._clock.sleep(min(settings.shortest_poll * polls, settings.poll_interval))
        return None

    async def _is_gone(self, beats: Sequence[str], silent_seconds: float) -> bool:
        if not beats:
            return silent_seconds > ABSENT_SECONDS
        if silent_seconds <= self._settings.lease_timeout:
            return False
        beat = (
            await self._exchange.beat(beats[-1]) or Beat()
        )  # it may renew less often than this node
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
        now = self._clock.now()
        self._since += max(now - self._asked - self._most, 0.0)
        if value != self._value:
            self._value = value
            self._since = now
        self._asked = now
        return now - self._since


def _is_init(key: str) -> bool:
    """Whether ``key`` names an initial payload. Only those count as a creator's progress."""
    blob = layout.parse_blob_key(key)
    return blob is not None and blob.kind == "init"


class InitialUpload:
    """Uploads a new run's initial parameters, a fragment at a time, and then its manifest."""

    def __init__(self, exchange: Exchange, payloads: PayloadCache, draft: Draft) -> None:
        self._exchange = exchange
        self._payloads = payloads
        self._draft = draft
        self._sealed = dict[int, Sealed]()

    async def create(
        self, store_manifest: Callable[[tuple[Ref, ...]], Awaitable[Manifest]]
    ) -> tuple[Manifest, list[Payload]]:
        """Return the manifest that was stored first, and this node's parameters as payloads.

        Initial payloads that the manifest does not name are deleted. They come from creators that
        died, or from this node if another node's manifest was stored first.
        """
        exchange = self._exchange
        fragments = self._draft.fragments
        refs = tuple([(await self._seal(fragment.index)).ref for fragment in fragments])
        await self._upload(refs)
        # During the uploads, a launch script may have cleared the address, or a node of a deleted
        # run may have committed.
        uploaded = set(await exchange.keys(layout.BLOBS_INIT))
        stored = await find_manifest(exchange)
        if stored is None:
            for index, ref in enumerate(refs):
                if ref.key not in uploaded:
                    await self._payloads.store(await self._seal(index))
            stored = await store_manifest(refs)
        await self._tidy(stored)
        layouts = [fragment.theta for fragment in fragments]
        return stored, list(map(self._payloads.hold, refs, self._draft.buffers, layouts))

    async def _seal(self, index: int) -> Sealed:
        if index not in self._sealed:
            unsealed = PayloadBuffer(self._draft.buffers[index], self._draft.fragments[index].theta)
            self._sealed[index] = await seal_initial(self._payloads, index, unsealed)
        return self._sealed[index]

    async def _upload(self, refs: tuple[Ref, ...]) -> None:
        for index in range(len(refs)):
            await self._payloads.store(await self._seal(index))

    async def _tidy(self, stored: Manifest) -> None:
        initial_keys = set(filter(_is_init, await self._exchange.keys(layout.BLOBS_INIT)))
        unused = initial_keys - {ref.key for ref in stored.init}
        # During a pause of this node, another run may have taken the place of this one.
        if unused and await self._exchange.manifest() == stored:
            await self._exchange.delete(sorted(unused))


async def seal_initial(payloads: PayloadCache, fragment: int, unsealed: PayloadBuffer) -> Sealed:
    """A fragment's initial parameters, ready for upload."""
    return await payloads.seal(unsealed, partial(layout.init_blob_key, fragment))
