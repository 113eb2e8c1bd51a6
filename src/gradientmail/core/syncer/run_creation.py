"""How nodes that find no run in the mailbox agree on one, the *creator*, that creates it.

The holder of the newest creation claim uploads the initial parameters and then the *manifest*,
which lists the run's tensors and options. The first manifest stored defines the run. The other
nodes wait for it, and meanwhile share the upload or fetch it. If the uploads stall, or the
creator's lease ends, a waiting node takes the next claim and creates the run itself.
"""

import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from gradientmail.backend.fingerprints import fitting
from gradientmail.core.exchange import layout
from gradientmail.core.exchange.exchange import Exchange
from gradientmail.core.exchange.payload_cache import PayloadCache
from gradientmail.core.exchange.records import (
    BEAT_SECONDS,
    MANIFEST_LIMIT,
    Beat,
    Manifest,
    Parent,
    Ref,
    Unit,
    Wanted,
)
from gradientmail.core.exchange.sealing import Payload, PayloadBuffer, Sealed
from gradientmail.core.syncer.run_discovery import find_manifest
from gradientmail.core.syncer.settings import Settings
from gradientmail.core.syncer.waits import SLOWEST_UPLOAD
from gradientmail.events import Callback, Event, RecipeOff, WaitingForCreator
from gradientmail.events.reporting import is_due
from gradientmail.features.admission.jobs import JobLog, Revision
from gradientmail.features.first_upload.shared_upload import FirstUpload
from gradientmail.features.options.auto import OptimizerKind
from gradientmail.features.options.diloco import DiLoCo
from gradientmail.node.run import Fragment, cut_into_fragments
from gradientmail.utils.clock import Clock
from gradientmail.utils.schema import Schema
from gradientmail.utils.slices import stored_schema

STALLED_POLLS = 30
ABSENT_SECONDS = 5.0
"""A creator is gone after this many seconds without a lease. A mount may show leases late."""
OUTAGE_SECONDS = 5.0
"""One poll counts at most this many seconds toward a lease's timeout: more may be an outage."""
FIRST_REPORT_POLLS = 5
"""A node reports its wait for the creator after this many polls, and then at doubling intervals."""
CHECKED_BYTES = 2**20
"""Nodes share the initial upload if a fragment has at least this many bytes."""


@dataclass(frozen=True, slots=True)
class Counting:
    """How a new run counts its samples, and the kind of optimizer that its job trains with."""

    unit: Unit | None = None
    done: int = 0
    """The samples that the model was already trained on. The run's count starts there."""
    shares_steps: bool = True
    """Whether ``total_samples`` is one machine's job, whose steps the nodes share."""
    total: int | None = None
    """The job's length, which a new run gets unless its options have one."""
    optimizer: OptimizerKind | None = None
    """The kind of the optimizer, if the session can adjust it."""
    best: tuple[str, str] | None = None
    """The trainer's own ``best_metric`` and ``best_mode``."""


@dataclass(frozen=True, slots=True)
class Draft:
    """All that a node needs to create a run: the tensors, the options and the initial weights."""

    schema: Schema
    algorithm: DiLoCo
    buffers: Sequence[memoryview]
    """The initial parameters of each fragment."""
    averaged: frozenset[str] = frozenset()
    """The tensors in ``schema`` that are buffers of the model, such as batch norm's."""
    untrained: Mapping[str, str] = field(default_factory=dict)
    """The fingerprints of the model's tensors outside ``schema``."""
    counting: Counting = field(default_factory=Counting)
    is_fine_tuning: bool | None = None
    """The kind of job for which the options were chosen; None if the user has chosen them all."""
    overriding: tuple[str, ...] = ()
    """The options that keep the run from the recipe that it would otherwise follow."""
    job: Revision | None = None
    """The description of the creator's job."""


@dataclass(frozen=True, slots=True)
class Search:
    """What a node that waits for a run's creation remembers between its calls of ``find_run``."""

    largest: int
    """The largest fragment's bytes. The timeout for the creator's uploads grows with it."""
    seen: set[str] = field(default_factory=set)
    polls: Iterator[int] = field(default_factory=lambda: itertools.count(1))


async def find_run(
    exchange: Exchange,
    clock: Clock,
    settings: Settings,
    search: Search,
    emit: Callable[[Event], None],
) -> Manifest | Wanted | str | None:
    """Wait for the manifest, an upload to share, or an initial payload's key; None to create.

    If the run has lost its manifest, this raises ``ProtocolError``, because a new manifest could
    differ from the options that running nodes use.
    """
    learner = settings.learner
    poll_interval = settings.poll_interval
    lease_timeout = settings.lease_timeout
    max_wait = max(
        STALLED_POLLS * poll_interval, settings.byte_scale * search.largest / SLOWEST_UPLOAD
    )
    longest_poll = poll_interval + min(OUTAGE_SECONDS, lease_timeout / 4)
    upload_timer = _StallTimer(clock)
    lease_timer = _StallTimer(clock, longest_poll)
    attempt = 0
    for polls in search.polls:
        manifest = await find_manifest(exchange)
        if manifest is not None:
            return manifest
        keys = set(filter(_is_init, await exchange.keys(layout.BLOBS_INIT)))
        uploads = len(keys)
        attempt, creator = await exchange.last_claim(None, attempt) or (0, None)
        if creator == learner:
            break
        beats = sorted(await exchange.keys(layout.beats_prefix(creator))) if creator else []
        silent_seconds = lease_timer.seconds((attempt, uploads, beats))
        is_gone = silent_seconds > (lease_timeout if beats else ABSENT_SECONDS)
        if is_gone and beats:  # the creator may renew less often than this node expects
            beat = await exchange.beat(beats[-1]) or Beat()
            is_gone = silent_seconds > 2 * (beat.every or BEAT_SECONDS)
        if not attempt or upload_timer.seconds((attempt, uploads)) > max_wait or is_gone:
            if await exchange.claim(None, attempt + 1, learner):
                break
        elif beats and creator and is_due(polls, FIRST_REPORT_POLLS):
            emit(WaitingForCreator(learner=creator, uploads=uploads))
        claim = layout.claim_key(None, max(attempt, 1))
        if beats and claim not in search.seen:
            wanted = await exchange.wanted()
            if wanted:
                search.seen.add(claim)
                return wanted
        unseen = keys - search.seen
        if beats and unseen:
            search.seen.add(min(unseen))
            return min(unseen)
        await clock.sleep(min(settings.shortest_poll * polls, poll_interval))
    return None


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


async def create_run(
    exchange: Exchange,
    payloads: PayloadCache,
    draft: Draft,
    settings: Settings,
    clock: Clock,
    emit: Callback,
) -> tuple[Manifest, list[Payload]]:
    """Upload the initial parameters, one fragment after the other, then the manifest.

    Returns the manifest that was stored first, and this node's parameters as payloads. Initial
    payloads that the manifest does not name are deleted. They come from creators that died, or from
    this node if another node's manifest was stored first.
    """
    fragments = cut_into_fragments(draft.schema, draft.algorithm, draft.averaged)
    ready = dict[int, Sealed]()
    largest = max(buffer.nbytes for buffer in draft.buffers)
    is_shared = settings.byte_scale * largest >= CHECKED_BYTES

    async def seal(index: int) -> Sealed:
        unsealed = PayloadBuffer(draft.buffers[index], fragments[index].theta)
        sealed = ready.get(index) or await seal_initial(payloads, index, unsealed)
        if sealed.stored is sealed.buffer or not is_shared:  # or large copies would pile up
            ready[index] = sealed
        return sealed

    refs = tuple([(await seal(fragment.index)).ref for fragment in fragments])
    upload = FirstUpload(exchange, payloads, refs, clock, settings.poll_interval, emit)
    with upload.reporting():
        if is_shared:
            await upload.lead(seal)
        else:
            for fragment in fragments:
                await upload.upload(await seal(fragment.index))
    # During the uploads, a launch script may have cleared the address, or a node of a deleted run
    # may have committed.
    await upload.list()
    stored = await find_manifest(exchange)
    if stored is None:
        for index, ref in enumerate(refs):
            if ref.key not in upload.stored:
                await upload.upload(await seal(index))
        manifest = _manifest(draft, fragments, refs, settings.learner, clock.wall())
        job_log = JobLog(exchange.mailbox, manifest.run_id)
        if draft.job is not None:
            await job_log.append(replace(draft.job, at=manifest.created_at))
        stored = await exchange.create_manifest(manifest)
        if stored.run_id != manifest.run_id:
            await exchange.delete(await job_log.keys())
        elif draft.overriding:
            emit(RecipeOff(options=draft.overriding))
    if is_shared:
        await upload.clear()
    used = {ref.key for ref in stored.init}
    initial_keys = filter(_is_init, await exchange.keys(layout.BLOBS_INIT))
    await exchange.delete(key for key in initial_keys if key not in used)
    layouts = [fragment.theta for fragment in fragments]
    return stored, list(map(payloads.hold, refs, draft.buffers, layouts))


async def seal_initial(payloads: PayloadCache, fragment: int, unsealed: PayloadBuffer) -> Sealed:
    """A fragment's initial parameters, ready for upload."""
    return await payloads.seal(unsealed, partial(layout.init_blob_key, fragment))


def _manifest(
    draft: Draft,
    fragments: Sequence[Fragment],
    init: tuple[Ref, ...],
    learner: str,
    now: float | None,
) -> Manifest:
    samples_done = draft.counting.done
    return Manifest(
        schema=stored_schema(spec for fragment in fragments for spec in fragment.specs),
        plan=tuple(tuple(spec.name for spec in fragment.specs) for fragment in fragments),
        algorithm=draft.algorithm.to_json(has_buffers=bool(draft.averaged)),
        init=init,
        created_by=learner,
        averaged=tuple(sorted(draft.averaged)),
        untrained=fitting(draft.untrained, MANIFEST_LIMIT // 2),
        created_at=now,
        parent=Parent(round=-1, samples=samples_done, lineage=()) if samples_done else None,
        unit=draft.counting.unit,
    )
