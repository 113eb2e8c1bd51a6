"""How a node finds the run in a mailbox, or creates it, and gets its newest parameters.

The holder of the newest creation claim uploads the initial parameters and then the manifest. The
first manifest stored defines the run. The other nodes wait for it. If the creator's uploads stall,
or its lease ends, a waiting node takes the next claim and creates the run itself.
"""

import asyncio
import itertools
import math
from collections.abc import Callable, Sequence
from functools import partial

from gradientmail.backend.base import Backend
from gradientmail.clock import Clock
from gradientmail.closing.committing import all_ended
from gradientmail.errors import PayloadCorrupt, ProtocolError
from gradientmail.events import Downloading, Event, WaitingForCreator
from gradientmail.events.reporting import is_due
from gradientmail.exchange import layout
from gradientmail.exchange.exchange import REPAIR, Exchange
from gradientmail.exchange.records import BEAT_SECONDS, Beat, Manifest, Ref
from gradientmail.exchange.sealing import Payload, Sealing
from gradientmail.handoff import Version
from gradientmail.mailbox.download import Download
from gradientmail.memory.budget import DOWNLOADS
from gradientmail.memory.scratch import Scratch
from gradientmail.run import Fragment, Run, matching_run, payload_arrays
from gradientmail.schema import Schema
from gradientmail.watching.progress import BEYOND, Progress

STALLED_POLLS = 30
ABSENT_SECONDS = 5.0
"""A creator has left after this many seconds without a lease. A mount may show a lease late."""
OUTAGE_SECONDS = 5.0
"""A poll counts as this many seconds at most against a lease: the rest may be an outage."""
FIRST_REPORT_POLLS = 5
"""A node reports its wait for the creator after this many polls, and then at doubling intervals."""
SLOWEST_UPLOAD = 2**20
"""The slowest upload rate expected of a run's creator, in bytes per second."""
CHECKED_BYTES = 2**20
"""After an upload of this many bytes, a creator checks that no other node has created the run."""
FIRST_REPORT_SECONDS, REPORT_SECONDS = 2.0, 30.0
"""The first and the longest interval between reports of the download, in seconds."""


_PUT_BACK = (
    "Put it back from a copy of the mailbox, or begin a new run in another place, with the "
    "parameters of a node that still trains (docs/damaged-mailbox.md)"
)


async def find_run(
    exchange: Exchange,
    clock: Clock,
    *,
    learner: str,
    poll_interval: float,
    lease_timeout: float,
    largest: int,
    announce: Callable[[Event], None],
) -> Manifest | None:
    """The run's manifest, or None when this node now holds the claim to create it.

    ``largest`` is the size of the largest fragment in bytes. The larger it is, the longer this node
    waits for the creator's next upload before it takes over. If the run has lost its manifest, this
    raises ``ProtocolError``, because a new manifest could differ from the options that running
    nodes use.
    """
    patience = max(STALLED_POLLS * poll_interval, largest / SLOWEST_UPLOAD)
    longest = poll_interval + min(OUTAGE_SECONDS, lease_timeout / 4)
    uploads, lease, attempt = _Unchanged(clock), _Unchanged(clock, longest), 0
    for polls in itertools.count(1):
        manifest = await find_manifest(exchange)
        if manifest is not None:
            return manifest
        count = sum(map(_is_init, await exchange.keys(layout.BLOBS_INIT)))
        attempt, creator = await exchange.last_claim(None, attempt) or (0, None)
        if creator == learner:
            break
        beats = sorted(await exchange.keys(layout.beats_prefix(creator))) if creator else []
        quiet = lease.seconds((attempt, count, beats))
        is_gone = quiet > (lease_timeout if beats else ABSENT_SECONDS)
        if is_gone and beats:  # the creator may renew less often than this node expects
            beat = await exchange.beat(beats[-1]) or Beat()
            is_gone = quiet > 2 * (beat.every or BEAT_SECONDS)
        if not attempt or uploads.seconds((attempt, count)) > patience or is_gone:
            if await exchange.claim(None, attempt + 1, learner):
                break
        elif beats and creator and is_due(polls, FIRST_REPORT_POLLS):
            announce(WaitingForCreator(learner=creator, uploads=count))
        await clock.sleep(poll_interval)
    return None


class _Unchanged:
    """A timer that restarts when a value changes. It counts up to ``most`` seconds per call."""

    def __init__(self, clock: Clock, most: float = math.inf) -> None:
        self._clock, self._most = clock, most
        self._since = self._asked = clock.now()
        self._value: object = None

    def seconds(self, value: object) -> float:
        now = self._clock.now()
        self._since += max(now - self._asked - self._most, 0.0)
        if value != self._value:
            self._value, self._since = value, now
        self._asked = now
        return now - self._since


async def find_manifest(exchange: Exchange) -> Manifest | None:
    """The manifest, or None without a run. Raises ``ProtocolError`` if a run has lost it."""
    manifest = await exchange.manifest()
    if manifest is None and await _has_rounds(exchange):
        manifest = await exchange.manifest()  # it may have been created since the first read
        if manifest is None:
            raise ProtocolError(
                f"{layout.MANIFEST} is gone, although the run has rounds. {_PUT_BACK}. If you have "
                "deleted the run, one of its nodes still writes there: stop it, and delete again"
            )
    return manifest


async def _has_rounds(exchange: Exchange) -> bool:
    """Whether any round is committed.

    A key for round 0 is enough. A later round counts only if its record is readable.
    """
    found = await exchange.rounds_from(0)
    if 0 in found:
        return True
    for number in found[-BEYOND:]:
        if await exchange.readable_round(number):
            return True
    return False


def _is_init(key: str) -> bool:
    """Whether ``key`` names an initial payload. Only those count as a creator's progress."""
    blob = layout.parse_blob_key(key)
    return blob is not None and blob.kind == "init"


async def create_run(
    exchange: Exchange,
    *,
    manifest: Callable[[tuple[Ref, ...]], Manifest],
    fragments: Sequence[Fragment],
    buffers: Sequence[memoryview],
) -> tuple[Manifest, list[Payload]]:
    """Upload the initial parameters, one fragment after the other, then the manifest.

    Returns the manifest that was stored first, and the payloads that this node uploaded. Initial
    payloads that the manifest does not name are deleted. They come from creators that died, or from
    this node if another node's manifest was stored first.
    """
    payloads: dict[int, Payload] = {}

    async def upload(wanted: Sequence[Fragment]) -> Manifest | None:
        """Upload these fragments. Return the manifest if another node has created the run."""
        for fragment in wanted:
            buffer, key_of = buffers[fragment.index], partial(layout.init_blob_key, fragment.index)
            sealed = await exchange.seal(Sealing(buffer, fragment.theta), key_of)
            payloads[fragment.index] = await exchange.store(sealed)
            if buffer.nbytes >= CHECKED_BYTES and (found := await exchange.manifest()):
                return found
        return None

    if (stored := await upload(fragments)) is None:
        # During the uploads, a launch script may have cleared the address, or a node of a deleted
        # run may have committed.
        kept = set(await exchange.keys(layout.BLOBS_INIT))
        lost = [one for one in fragments if payloads[one.index].ref.key not in kept]
        stored = await find_manifest(exchange) or await upload(lost)
    if stored is None:
        refs = tuple(one.ref for one in payloads.values())
        stored = await exchange.create_manifest(manifest(refs))
    used = {ref.key for ref in stored.init}
    there = filter(_is_init, await exchange.keys(layout.BLOBS_INIT))
    await exchange.delete(key for key in there if key not in used)
    return stored, list(payloads.values())


async def report_downloads(
    run: Run,
    progress: Progress,
    downloads: dict[int, Download],
    clock: Clock,
    announce: Callable[[Event], None],
) -> None:
    """Report the progress of the downloads of ``newest_versions``, until cancelled."""
    began, pause = clock.now(), FIRST_REPORT_SECONDS
    while True:
        await clock.sleep(pause)
        pause = min(2 * pause, REPORT_SECONDS)
        total = sum(_newest_ref(run, progress, one.index).size for one in run.fragments)
        received = min(sum(sum(one.parts.values()) for one in downloads.values()), total)
        announce(
            Downloading(received_bytes=received, total_bytes=total, seconds=clock.now() - began)
        )


def _newest_ref(run: Run, progress: Progress, fragment: int) -> Ref:
    record = progress.newest(fragment)
    return run.manifest.init[fragment] if record is None else record.theta


async def newest_versions(
    run: Run,
    exchange: Exchange,
    progress: Progress,
    backend: Backend,
    scratch: Scratch | None = None,
    downloads: dict[int, Download] | None = None,
) -> list[Version]:
    """Fetch the newest version of every fragment, and advance ``progress`` to the newest record.

    If a payload is deleted before it is fetched, the node reads the new records and tries again. It
    keeps the versions already fetched, even if newer ones exist (see ``rounds_held``).
    ``downloads`` receives the progress of each fragment's download. If a payload is lost or
    damaged, this raises ``PayloadCorrupt`` with its key.
    """
    begun = {} if downloads is None else downloads
    versions: dict[int, Version] = {}
    limit = asyncio.Semaphore(DOWNLOADS)

    async def fetch(fragment: Fragment) -> None:
        async with limit:
            record = progress.newest(fragment.index)
            ref = _newest_ref(run, progress, fragment.index)
            download = begun[fragment.index] = Download()
            payload = await exchange.fetch_surely(ref, fragment.theta, download)
            if payload is None:
                return
            download.parts = {0: ref.size}
            if scratch is not None:
                await scratch.set_aside(payload)
            number = 0 if record is None else record.version
            versions[fragment.index] = Version(number, payload, payload_arrays(backend, payload))

    await progress.find_end()
    while True:
        before = progress.next_round
        wanted = [one for one in run.fragments if one.index not in versions]
        try:
            await all_ended(map(fetch, wanted))
        except PayloadCorrupt as error:
            raise PayloadCorrupt(f"{error}. {REPAIR}") from None
        if len(versions) == len(run.fragments):
            return [versions[fragment.index] for fragment in run.fragments]
        # A missing payload was swept if newer commits exist. Otherwise it is lost.
        await progress.catch_up()
        if progress.next_round == before:
            missing = next(one.index for one in wanted if one.index not in versions)
            ref = _newest_ref(run, progress, missing)
            damage = await exchange.damage_of(before)  # a damaged record would hide newer commits
            raise PayloadCorrupt(f"{ref.key} is missing from the mailbox. {damage or REPAIR}")


def rounds_held(versions: Sequence[Version]) -> int:
    """The newest round such that ``versions`` include its commit and all earlier ones.

    ``versions`` has one entry for each fragment.
    """
    return min(one.number * len(versions) + p for p, one in enumerate(versions)) - 1


async def read_newest(
    exchange: Exchange, schema: Schema, backend: Backend, averaged: frozenset[str] = frozenset()
) -> tuple[Manifest, int, list[Version]] | None:
    """Read a run without joining: its manifest, newest committed round (or −1) and versions.

    None when there is no run. Raises ``SchemaMismatch`` and ``PayloadCorrupt``, and
    ``ProtocolError`` for a run that has lost its manifest.
    """
    manifest = await find_manifest(exchange)
    if manifest is None:
        return None
    run = matching_run(manifest, schema, None, averaged)
    exchange.run_id = manifest.run_id
    progress = Progress(exchange, len(run.fragments))
    versions = await newest_versions(run, exchange, progress, backend)
    return manifest, rounds_held(versions), versions
