"""The loop half of a node: joins the run, runs the background tasks, and leaves.

The mailbox, clock, random numbers and worker threads are passed in. A session runs one node on a
dedicated thread; a simulated world runs many nodes on one thread.
"""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from random import Random
from typing import Any, cast

from gradientmail.algorithm.diloco import DiLoCo, for_manifest
from gradientmail.algorithm.partition import partition
from gradientmail.backend.base import Backend, Parameters
from gradientmail.backend.fingerprints import fitting
from gradientmail.clock import Clock, Flag, Offload, wait_or_sleep
from gradientmail.closing.syncer import Syncer
from gradientmail.context import Context
from gradientmail.errors import (
    GradientMailError,
    LearnerReplaced,
    MailboxUnavailable,
    ProtocolError,
)
from gradientmail.events import (
    Event,
    Joined,
    LeaseLost,
    LeaseRenewed,
    MailboxCaution,
    RunCreated,
    ScratchFailed,
    StoreAvailable,
    StoreOverdue,
    StoreUnavailable,
    TaskFailed,
)
from gradientmail.events.reporting import Failures, called
from gradientmail.exchange import layout
from gradientmail.exchange.exchange import Exchange
from gradientmail.exchange.lease import Lease
from gradientmail.exchange.records import MANIFEST_LIMIT, Manifest, Ref, RoundRecord
from gradientmail.exchange.sealing import Payload
from gradientmail.handoff import Handoff, Version
from gradientmail.mailbox.base import Cautious, Mailbox
from gradientmail.mailbox.download import Download
from gradientmail.mailbox.overdue import OverdueMailbox
from gradientmail.mailbox.retrying import RetryingMailbox
from gradientmail.memory.budget import Budget, Where, plan_memory
from gradientmail.memory.mapped_files import MappedFiles
from gradientmail.memory.scratch import PATIENCE_SECONDS, Scratch
from gradientmail.node.courier import Courier
from gradientmail.node.joining import (
    create_run,
    find_run,
    newest_versions,
    report_downloads,
    rounds_held,
)
from gradientmail.run import (
    Fragment,
    Run,
    fragments_of,
    matching_run,
    read_run,
)
from gradientmail.runtime.daemon_calls import uncancelled
from gradientmail.schema import Schema
from gradientmail.watching.identity import REPLACED, RunIdentity
from gradientmail.watching.watch import Watch

CAUTIONS_SECONDS = 2.0
"""A clean exit waits up to this many seconds for the store's warnings about its own setup."""
OLDER_SECONDS = 5.0
"""``history`` waits up to this many seconds for older records."""


@dataclass(frozen=True, slots=True)
class Settings:
    """This node's own settings; all others belong to the run. Times in seconds."""

    learner: str
    poll_interval: float = 1.0
    lease_every: float = 60.0
    lease_timeout: float = 120.0
    compressed: bool = False
    carry: float = 0.5
    scratch: Where = None


class Node:
    """The loop half of a node. Used on the loop's thread, one call at a time."""

    def __init__(
        self,
        mailbox: Mailbox,
        settings: Settings,
        handoff: Handoff,
        *,
        clock: Clock,
        random: Random,
        offload: Offload,
        hashing: Offload,
        take: Callable[[int], memoryview],
        announce: Callable[[Event], None],
    ) -> None:
        """Nothing is read or written yet.

        ``offload`` runs the work on tensors; ``hashing`` hashes and compresses payloads.
        """
        self.settings = settings
        self._handoff = handoff
        self._where = called(mailbox)
        self._mailbox = mailbox
        self._clock = clock
        self._offload = offload
        self._announce = announce
        self._retrying = retrying = self._guarded(mailbox, random)
        self.exchange = Exchange(
            retrying, offload=hashing, take=take, compressed=settings.compressed
        )
        self._listed_beat = 0
        self._holds_lease = False
        self._lease = self._new_lease(random)
        self.rounds_seen = -1
        """The newest round that the model holds right after joining; −1 in a fresh run."""
        self._tasks: list[asyncio.Task[None]] = []
        self._serving: list[asyncio.Task[None]] = []
        self._closing: asyncio.Task[None] | None = None
        self._keeping: asyncio.Task[None] | None = None
        self._cautioning: asyncio.Task[None] | None = None
        self._lease_due = Flag()
        self._created: list[Payload] = []
        """The initial payloads, held until the model's versions refer to them."""
        self._scratch: Scratch | None = None
        self.watch: Watch | None = None
        self.courier: Courier | None = None
        self.syncer: Syncer | None = None

    def _new_lease(self, random: Random) -> Lease:
        return Lease(
            self._retrying,
            self.settings.learner,
            f"{random.getrandbits(64):016x}",
            self._observe_leases,
            now=self._clock.now,
            wall=self._clock.wall,
            every=self.settings.lease_every,
        )

    def _guarded(self, mailbox: Mailbox, random: Random) -> RetryingMailbox:
        """Wrap the mailbox, so that failing calls are retried, and hanging ones are reported."""
        clock, announce = self._clock, self._announce
        watched = OverdueMailbox(
            mailbox,
            clock=clock,
            slow_prefixes=(layout.BLOBS,),
            on_overdue=lambda call, wait: announce(StoreOverdue(operation=call, seconds=wait)),
        )
        return RetryingMailbox(
            watched,
            clock=clock,
            random=random,
            on_unavailable=self._on_unavailable,
            on_available=lambda call, wait: announce(StoreAvailable(operation=call, seconds=wait)),
        )

    # Joining, in this order

    async def look(
        self, schema: Schema, algorithm: DiLoCo | None, averaged: frozenset[str] = frozenset()
    ) -> Manifest | None:
        """The run's manifest, None when there is none yet.

        Raises if the model or the given options differ from the run's. This check comes before any
        write. Otherwise a node that cannot join could replace a running session with the same id.
        """
        manifest = await self.exchange.manifest()
        if manifest is not None:
            matching_run(manifest, schema, algorithm, averaged)
        return manifest

    async def make_room(self, manifest: Manifest | None, schema: Schema, algorithm: DiLoCo) -> None:
        """Choose the scratch folder and report the memory needed, before any large allocation.

        It plans for the run of ``manifest``. If that is None, it plans for a new run with
        ``algorithm``.
        """
        if manifest is None:
            budget = Budget.of_run(planned(schema, algorithm), algorithm.in_flight)
        else:
            run = read_run(manifest)
            budget = Budget.of_run(run.fragments, run.algorithm.in_flight)
        where = self.settings.scratch
        try:
            async with asyncio.timeout(PATIENCE_SECONDS):
                files, events = await asyncio.to_thread(plan_memory, budget, where)
        except TimeoutError:
            folder = "$TMPDIR" if where == "auto" else str(where)
            self._announce(ScratchFailed(folder=folder, error="it does not answer"))
            files, events = plan_memory(budget, None)
        for event in events:
            self._announce(event)
        if files is not None:
            self.use_scratch(files, cast("Offload", asyncio.to_thread))

    def use_scratch(self, files: MappedFiles, offload: Offload) -> None:
        """Keep anchors and outer state in ``files``; ``offload`` runs their calls."""
        handoff = self._handoff
        files.gives_way = lambda: handoff.is_copying
        self._scratch = Scratch(
            files,
            memory=self.exchange.take,
            clock=self._clock,
            offload=offload,
            announce=self._announce,
        )

    async def set_aside(self, buffer: memoryview) -> memoryview:
        """Return the copy of ``buffer`` in the scratch folder, or ``buffer`` if there is no folder.

        The result is meant for ``create``.
        """
        return buffer if self._scratch is None else await self._scratch.copy(buffer)

    async def find(self, largest: int) -> Manifest | None:
        """Take the lease, then wait for the run; None when this node is to create it.

        ``largest`` is the size of the largest fragment in bytes.
        """
        await self.hold_lease()
        return await find_run(
            self.exchange,
            self._clock,
            learner=self.settings.learner,
            poll_interval=self.settings.poll_interval,
            lease_timeout=self.settings.lease_timeout,
            largest=largest,
            announce=self._announce,
        )

    async def create(
        self,
        schema: Schema,
        algorithm: DiLoCo,
        buffers: Sequence[memoryview],
        averaged: frozenset[str] = frozenset(),
        untrained: Mapping[str, str] | None = None,
    ) -> Manifest:
        """Create the run. ``buffers`` holds the initial parameters of each ``planned`` fragment.

        ``averaged`` names the tensors in ``schema`` that are buffers of the model, such as batch
        norm's. ``untrained`` holds the fingerprints of the model's tensors outside ``schema``.
        """
        fragments = planned(schema, algorithm)

        def manifest(init: tuple[Ref, ...]) -> Manifest:
            return Manifest(
                schema=schema,
                plan=tuple(tuple(spec.name for spec in one.specs) for one in fragments),
                algorithm=for_manifest(algorithm, has_buffers=bool(averaged)),
                init=init,
                created_by=self.settings.learner,
                averaged=tuple(sorted(averaged)),
                untrained=fitting(untrained or {}, MANIFEST_LIMIT // 2),
                created_at=self._clock.wall(),
            )

        stored, self._created = await create_run(
            self.exchange, manifest=manifest, fragments=fragments, buffers=buffers
        )
        is_own = stored.init == tuple(one.ref for one in self._created)  # a restart shares the id
        if is_own and stored.created_by == self.settings.learner:
            parameters = sum(spec.count for spec in schema)
            made, asked = len(fragments), algorithm.fragments
            self._announce(
                RunCreated(
                    fragments=made,
                    parameters=parameters,
                    asked=asked if asked > made else 0,
                    mailbox=self._where,
                )
            )
        return stored

    async def enter(
        self,
        manifest: Manifest,
        schema: Schema,
        algorithm: DiLoCo | None,
        backend: Backend,
        averaged: frozenset[str] = frozenset(),
    ) -> tuple[Run, list[Version]]:
        """Check that model and options are the run's, and read its newest parameters."""
        run = matching_run(manifest, schema, algorithm, averaged)
        settings, self.exchange.run_id = self.settings, manifest.run_id
        self.watch = Watch(
            self.exchange,
            self._clock,
            learner=settings.learner,
            fragments=len(run.fragments),
            poll_interval=settings.poll_interval,
            lease_every=settings.lease_every,
            lease_timeout=settings.lease_timeout,
            announce=self._announce,
            listed=self._look_for_own,
            where=self._where,
        )
        self.watch.always_parallel = run.always_parallel
        self.watch.gap = -(-run.algorithm.sync_every // len(run.fragments))
        self.watch.identity = RunIdentity(self.exchange, self._clock, self._announce)
        self.watch.identity.on_replaced = self._on_replaced
        self.watch.stops.in_flight = run.algorithm.in_flight
        progress, downloads = self.watch.progress, dict[int, Download]()
        reports = self._start(
            report_downloads(run, progress, downloads, self._clock, self._announce)
        )
        try:
            versions = await newest_versions(
                run, self.exchange, progress, backend, self._scratch, downloads
            )
        finally:
            reports.cancel()
        self.rounds_seen = rounds_held(versions)
        self._created = []
        if not progress.next_round and (damage := await self.exchange.damage_of(0)):
            detail = "this node starts from the run's initial parameters, which may be outdated"
            self._announce(MailboxCaution(subject="damage", detail=detail, advice=damage))
        return run, versions

    async def hold_lease(self) -> None:
        """Take the lease unless already held, and keep renewing it.

        An older session with the same learner id then stops.
        """
        if self._keeping is None:
            self._holds_lease = True  # set first: a cancelled ``acquire`` may leave a beat
            await self._lease.acquire()
            self._keeping = self._start(self._keep_lease())
        if self.watch is not None:
            await self.watch.refresh_leases()

    async def start(
        self,
        run: Run,
        versions: list[Version],
        *,
        parameters: Parameters,
        backend: Backend,
        merging: Backend,
    ) -> Courier:
        """Start the background tasks. Call ``enter`` and ``hold_lease`` first."""
        if self.watch is None or self._keeping is None:
            raise RuntimeError("call enter and hold_lease before start")
        context = Context(
            learner=self.settings.learner,
            run=run,
            exchange=self.exchange,
            watch=self.watch,
            backend=backend,
            clock=self._clock,
            offload=self._offload,
            announce=self._announce,
            scratch=self._scratch,
        )
        self.courier = Courier(
            context, self._handoff, parameters, versions, carry=self.carry(run.algorithm)
        )
        self.syncer = Syncer(replace(context, backend=merging))
        self._handoff.takeover_seconds = self.watch.takeover_seconds()
        self._handoff.live = len(self.watch.roster.present)
        learner, seen = self.settings.learner, self.rounds_seen
        self._announce(Joined(learner=learner, rounds_seen=seen, mailbox=self._where))
        if isinstance(self._mailbox, Cautious):
            self._cautioning = self._start(self._tell_cautions(self._mailbox))
        self._serving = [self._start(self.watch.run()), self._start(self.courier.run())]
        self._closing = self._start(self.syncer.run())
        return self.courier

    def carry(self, algorithm: DiLoCo) -> float:
        """The share of its unmerged steps that the learner keeps when a commit arrives.

        It is 0 if the run has ``overlap_steps=0``. It is also 0 with ``mixing``, which already
        keeps a share of all steps.
        """
        return 0.0 if algorithm.mixing or algorithm.overlap_steps == 0 else self.settings.carry

    async def history(self, older: Iterable[int] = ()) -> dict[int, RoundRecord]:
        """The records that this node remembers, and those of ``older`` that come soon, by round."""
        found = dict(self.watch.progress.history) if self.watch is not None else {}
        with contextlib.suppress(GradientMailError, OSError):  # they only serve a warning
            async with asyncio.timeout(OLDER_SECONDS):
                reads = map(self.exchange.readable_round, sorted(set(older) - found.keys()))
                found |= {one.round: one for one in await asyncio.gather(*reads) if one}
        return found

    # Leaving

    def patience(self) -> float:
        """Seconds that a leaving learner waits for the next commit. Safe on any thread."""
        transfers = 0.0 if self.courier is None else self.courier.transfers.at_most
        watch = self.watch
        lease = self.settings.lease_timeout if watch is None else watch.roster.book.longest_timeout
        return lease + max(self._handoff.takeover_seconds, transfers)

    async def leave(self, *, patience: float, finish: bool) -> None:
        """Stop all tasks and delete the lease, within ``patience`` seconds.

        If ``finish`` is set, a commit under way and its sweep are completed first.
        """
        try:
            async with asyncio.timeout(patience):
                if finish and self.syncer is not None and self._closing is not None:
                    self.syncer.stop()
                    await asyncio.wait([self._closing], timeout=patience / 2)
                if finish and self._cautioning is not None:
                    await asyncio.wait([self._cautioning], timeout=CAUTIONS_SECONDS)
                await self._stop(task for task in self._tasks if task is not self._keeping)
                if self._holds_lease:
                    await self._lease.release()
        except Exception as error:
            said = str(error) or f"the mailbox has not answered for {patience:g} s"
            if self.courier is not None:  # if joining failed, the session raises that error
                self._announce(TaskFailed(task="lease", error=said, repeated=False))
        finally:
            await self.abandon()

    async def abandon(self) -> None:
        """Cancel all tasks at once."""
        await self._stop(self._tasks)
        self._tasks.clear()
        self._serving.clear()  # a cancelled task keeps its frames, which hold buffers
        self._closing = self._keeping = None

    def let_go(self) -> None:
        """Release all payloads. Call it after the loop has ended."""
        for part in (self.courier, self.syncer):
            if part is not None:
                part.let_go()
        self._handoff.let_go()

    async def _stop(self, tasks: Iterable[asyncio.Task[None]]) -> None:
        stopped = tuple(tasks)
        for task in stopped:
            task.cancel()
        await asyncio.gather(*stopped, return_exceptions=True)

    # Tasks

    async def _tell_cautions(self, mailbox: Cautious) -> None:
        with contextlib.suppress(GradientMailError, OSError):  # the warnings are optional
            for one in await mailbox.cautions():
                event = MailboxCaution(subject=one.subject, detail=one.detail, advice=one.advice)
                self._announce(event)

    def _start(self, work: Coroutine[Any, Any, object]) -> asyncio.Task[None]:
        task = asyncio.ensure_future(self._guard(work))
        # A task cancelled before it begins would warn that its work was never awaited.
        task.add_done_callback(lambda _: work.close())
        self._tasks.append(task)
        return task

    async def _guard(self, work: Coroutine[Any, Any, object]) -> None:
        """Await ``work``. If it fails, the next ``step`` raises its error."""
        try:
            await uncancelled(work)
        except Exception as error:
            self._handoff.fail(error)

    async def _keep_lease(self) -> None:
        every = pause = self.settings.lease_every
        failures = Failures(self._announce)
        while True:
            await wait_or_sleep(self._clock, pause, self._lease_due)
            self._lease_due.clear()
            try:
                held = await self._lease.renew()
                if await self._left_replaced_run(doubted=self._lease.had_vanished or not held):
                    return
            except Exception as error:
                # Retry soon: after another ``lease_every`` the lease might have expired.
                pause = min(self.settings.poll_interval, every)
                failures.failed("lease", error)
                continue
            pause = every
            if self._lease.untidy is None:
                failures.worked("lease")
            else:  # the cleanup of old beats failed, but the lease was renewed
                failures.failed("lease", self._lease.untidy)
            if not held:
                self._step_aside()
                return
            live = self.watch.roster.ordered if self.watch is not None else ()
            self._announce(LeaseRenewed(beat=self._lease.beat, live=live))

    def _observe_leases(self, keys: Sequence[str]) -> None:
        self._look_for_own(keys)
        if self.watch is not None:
            self.watch.observe_leases(keys)

    def _look_for_own(self, leases: Sequence[str]) -> None:
        """Renew at once if this process's beat is gone: a newer process may have deleted it.

        A beat counts as gone only if an earlier listing showed it. Otherwise this listing may
        simply predate the beat.
        """
        if self._lease.is_among(leases):
            self._listed_beat = self._lease.beat
        elif self._listed_beat == self._lease.beat:
            self.check_lease()

    def check_lease(self) -> None:
        """Renew the lease now, to find out whether another process has taken it.

        Call it on the loop's thread.
        """
        self._lease_due.set()

    def _on_replaced(self) -> None:
        """Write nothing more: the mailbox holds another run. The lease's task then cleans up."""
        self._fall_silent()
        self._handoff.fail(ProtocolError(REPLACED))
        self.check_lease()

    async def _left_replaced_run(self, *, doubted: bool) -> bool:
        """If another run has replaced this node's, remove what that run would take for its own."""
        watch = self.watch
        if watch is None or await watch.confirm_run(doubted=doubted):
            return False
        rounds = range(watch.next_round, self._handoff.publishing + 1)
        await self.exchange.delete(layout.snapshot_key(n, self.settings.learner) for n in rounds)
        await self._lease.release()
        return True

    def _fall_silent(self) -> None:
        if self.courier is not None:
            self.courier.silent = True
        if self.syncer is not None:
            self.syncer.stop()
        for task in self._serving:  # ``close`` may never be called
            task.cancel()

    def _step_aside(self) -> None:
        """Write nothing more: a newer process has this learner's id."""
        learner = self.settings.learner
        self._fall_silent()
        self._announce(LeaseLost(learner=learner))
        self._handoff.fail(
            LearnerReplaced(
                "another session, here or in another process, joined this run with the learner id "
                f"{learner!r}. The newer session keeps the id, and this session publishes nothing "
                "more. Stop this session, or give every session a learner_id of its own (the "
                "sessions of one process share the default)"
            )
        )

    def _on_unavailable(self, operation: str, error: MailboxUnavailable, delay: float) -> None:
        answered = self._retrying.answered
        if self.watch is not None:
            self.watch.note_outage(delay)
        # The folder may have been deleted. A new run's beat 1 of this id would look like ours.
        if self._lease.beat == 1:
            self.check_lease()
        event = StoreUnavailable(
            operation=operation, error=str(error), retry_seconds=delay, answered=answered
        )
        self._announce(event)


def planned(schema: Schema, algorithm: DiLoCo) -> tuple[Fragment, ...]:
    """The fragments that a new run with this schema and these options would have."""
    plan = partition(schema, algorithm.partition, algorithm.fragments)
    return fragments_of(schema, plan, algorithm)
