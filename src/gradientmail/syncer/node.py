"""The loop half of a node: joins the run, runs the background tasks, and leaves.

The mailbox, clock, random numbers and worker threads are passed in. A session runs one node on a
dedicated thread; a simulated world runs many nodes on one thread.
"""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any, NamedTuple

from gradientmail.backend.base import Backend, Parameters
from gradientmail.clock import Clock, Offload, Signal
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
    StoreAvailable,
    StoreOverdue,
    StoreUnavailable,
    TaskFailed,
)
from gradientmail.events.reporting import called
from gradientmail.exchange import layout
from gradientmail.exchange.exchange import Exchange
from gradientmail.exchange.lease import Lease
from gradientmail.exchange.records import Manifest, RoundRecord, Wanted
from gradientmail.exchange.sealing import Payload
from gradientmail.learner.handoff import Handoff, rounds_held
from gradientmail.mailbox.base import Cautious, Mailbox
from gradientmail.mailbox.overdue import OverdueMailbox
from gradientmail.mailbox.retrying import RetryingMailbox
from gradientmail.run import Run
from gradientmail.runtime.daemon_calls import uncancelled
from gradientmail.syncer.chains import Chains
from gradientmail.syncer.closing.closer import Closer
from gradientmail.syncer.context import Context
from gradientmail.syncer.creating import Draft, Search, create_run, find_run
from gradientmail.syncer.evaluating import Evaluations
from gradientmail.syncer.facts import Observe
from gradientmail.syncer.failures import Failures
from gradientmail.syncer.fetching import Fetcher
from gradientmail.syncer.joining import download_versions
from gradientmail.syncer.keeping import LeaseKeeper
from gradientmail.syncer.measurements import Measurements
from gradientmail.syncer.origins import Origins
from gradientmail.syncer.publishing import Publisher
from gradientmail.syncer.relay import Relay
from gradientmail.syncer.scratch.folder import Scratch
from gradientmail.syncer.settings import Settings
from gradientmail.syncer.snapshot_buffers import Blanks
from gradientmail.syncer.versions import Versions
from gradientmail.syncer.watch.identity import REPLACED, RunIdentity
from gradientmail.syncer.watch.watch import Listeners, Watch

CAUTIONS_SECONDS = 2.0
"""A clean exit waits up to this many seconds for work that only warns."""


class Survey(NamedTuple):
    """A run whose records a node has read, before it enters."""

    run: Run
    watch: Watch
    identity: RunIdentity
    observe: Observe


class Node:
    """The loop half of a node. Used on the loop's thread, one call at a time.

    To join, call ``find`` and ``create`` if there is no run yet, then ``survey``, ``enter``,
    ``hold_lease`` and ``start``. ``enter`` sets ``context`` and ``evaluations``, and ``start``
    sets ``fetcher``.
    """

    context: Context
    evaluations: Evaluations
    fetcher: Fetcher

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
        """``offload`` runs the work on tensors; ``hashing`` hashes and compresses payloads."""
        self.settings, self._handoff, self._mailbox = settings, handoff, mailbox
        self._clock, self._offload, self._announce = clock, offload, announce
        self._retrying = self._guarded(mailbox, random)
        self.exchange = Exchange(
            self._retrying, offload=hashing, take=take, compressed=settings.compressed
        )
        self._failures = Failures(announce)
        self.token = token = f"{random.getrandbits(64):016x}"
        self._lease = Lease(
            self._retrying,
            settings.learner,
            token,
            self._observe_leases,
            now=clock.now,
            wall=clock.wall,
            every=settings.lease_every,
            processes=settings.processes,
            timeout=settings.lease_timeout,
        )
        self.keeper = LeaseKeeper(self._lease, clock, settings, self._failures)
        self.woken = Signal()
        """To be set whenever the learner has changed the handoff."""
        self._holds_lease = False
        self._keeping: asyncio.Task[None] | None = None
        self._serving: list[asyncio.Task[None]] = []
        """The tasks that are cancelled when the node leaves."""
        self._finishing: list[tuple[asyncio.Task[None], float]] = []
        """The tasks that a clean exit waits for, each up to so many seconds."""
        self._created: list[Payload] = []
        """The initial payloads, held until the model's versions refer to them."""
        self.watch: Watch | None = None
        self.closer: Closer | None = None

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

    def _on_unavailable(self, operation: str, error: MailboxUnavailable, delay: float) -> None:
        answered = self._retrying.answered
        event = StoreUnavailable(
            operation=operation, error=str(error), retry_seconds=delay, answered=answered
        )
        self._announce(event)

    # Joining

    async def find(self, search: Search) -> Manifest | Wanted | str | None:
        """Take the lease, then wait as ``find_run`` does."""
        await self.hold_lease()
        return await find_run(self.exchange, self._clock, self.settings, search, self._announce)

    async def create(self, draft: Draft) -> Manifest:
        """Create the run. Return its manifest, which may be that of a faster node."""
        learner = self.settings.learner
        stored, self._created = await create_run(
            self.exchange, draft, self.settings, self._clock, self._announce
        )
        is_own = stored.init == tuple(one.ref for one in self._created)  # a restart shares the id
        if is_own and stored.created_by == learner:
            made, asked = len(stored.plan), draft.algorithm.fragments
            event = RunCreated(
                fragments=made,
                parameters=sum(spec.count for spec in stored.schema),
                asked=asked if asked > made else 0,
                mailbox=called(self._mailbox),
            )
            self._announce(event)
        return stored

    async def survey(self, run: Run, observe: Observe) -> Survey:
        """Find the run's newest records."""
        self.exchange.run_id = run.manifest.run_id
        identity = RunIdentity(self.exchange, self._announce, self._on_replaced)
        listeners = Listeners(self._announce, observe, self.keeper.look_for_own)
        watch = Watch(self.exchange, self._clock, run, self.settings, identity, listeners)
        await watch.progress.find_end()
        return Survey(run, watch, identity, observe)

    async def enter(
        self,
        survey: Survey,
        backend: Backend,
        arithmetic: Backend,
        scratch: Scratch | None,
        overflow: Scratch | None,
    ) -> None:
        """Download the run's newest parameters into the handoff's anchors. It writes nothing."""
        exchange, clock, announce = self.exchange, self._clock, self._announce
        run, watch, identity, observe = survey
        chains = Chains(run, exchange, lambda: arithmetic, self._offload)
        anchors = await download_versions(
            chains, watch.progress, backend, scratch=scratch, clock=clock, announce=announce
        )
        self._handoff.anchors, self._created, self.watch = anchors, list[Payload](), watch
        held = watch.progress.history.get(rounds_held(anchors)) or watch.progress.latest
        self._handoff.samples = run.manifest.samples if held is None else held.samples_so_far
        newest = [(one.number, one.payload) for one in anchors]
        measurements = Measurements(run, watch, self.settings.poll_interval, clock.now)
        exchange.timed, offload = (
            measurements.downlink.timed,
            measurements.worker.timing(self._offload),
        )
        self.context = Context(
            settings=self.settings,
            run=run,
            exchange=exchange,
            watch=watch,
            identity=identity,
            measurements=measurements,
            versions=Versions(replace(chains, offload=offload), newest, announce),
            backend=backend,
            arithmetic=arithmetic,
            clock=clock,
            offload=offload,
            announce=announce,
            observe=observe,
            failures=self._failures,
            scratch=scratch,
            overflow=overflow,
        )
        self.evaluations = Evaluations(self.context)

    async def hold_lease(self) -> None:
        """Take the lease unless it is held, and keep it. An older session with this id stops."""
        if self._keeping is None:
            self._holds_lease = True  # set first: a cancelled ``acquire`` may leave a beat
            await self._lease.acquire()
            self._keeping = self._start(self.keeper.run(self._after_renewal))
        if self.watch is not None:
            await self.watch.refresh_leases()

    async def start(self, parameters: Parameters, merging: Backend | None) -> None:
        """Start the background tasks. ``merging`` computes the rounds that this node closes."""
        node, handoff, woken = self.context, self._handoff, self.woken
        blanks, origins = Blanks(node, handoff), Origins(node, handoff)
        publisher = Publisher(node, handoff, blanks, origins, woken, self.evaluations)
        relay = Relay(node, handoff, blanks, publisher, woken)
        self.fetcher = Fetcher(node, handoff, parameters, blanks, origins, woken)
        self.start_closing(merging)
        self._serving += map(self._start, (relay.run(), publisher.run(), self.fetcher.run()))
        self._finishing.append((self._start(self.evaluations.run()), float("inf")))

    def start_closing(self, merging: Backend | None) -> None:
        """Start the tasks that a node needs even if it trains nothing."""
        node = self.context
        self.closer = Closer(replace(node, arithmetic=merging or node.arithmetic))
        seen, where = rounds_held(self._handoff.anchors), called(self._mailbox)
        self._announce(Joined(learner=node.learner, rounds_seen=seen, mailbox=where))
        self._serving = [self._start(node.watch.run(self._failures))]
        self._finishing = [(self._start(self.closer.run()), float("inf"))]
        if isinstance(self._mailbox, Cautious):
            self.advise(partial(self._tell_cautions, self._mailbox))

    def advise(self, work: Callable[[], Coroutine[Any, Any, object]]) -> None:
        """Start ``work``, which only warns: the store may fail it, and an exit waits little."""

        async def optional() -> None:
            with contextlib.suppress(GradientMailError, OSError):
                await work()

        self._finishing.append((self._start(optional()), CAUTIONS_SECONDS))

    async def history(self, numbers: Iterable[int]) -> Mapping[int, RoundRecord]:
        """The records that this node remembers, and the readable ones of ``numbers``, by round."""
        found = dict(self.context.watch.progress.history)
        reads = map(self.exchange.readable_round, sorted(set(numbers) - found.keys()))
        return found | {one.round: one for one in await asyncio.gather(*reads) if one}

    # Leaving

    async def leave(self, *, patience: float, finish: bool) -> None:
        """Stop all tasks and delete the lease, within ``patience`` seconds.

        If ``finish`` is set, a commit under way and its sweep are completed first.
        """
        try:
            async with asyncio.timeout(patience):
                if finish and self.closer is not None:
                    self.closer.stop()
                    self.evaluations.stop()
                    for task, seconds in self._finishing:
                        await asyncio.wait([task], timeout=min(seconds, patience / 2))
                await self._stop_serving()
                if self._holds_lease:
                    await self._lease.release()
        except Exception as error:
            said = str(error) or f"the mailbox has not answered for {patience:g} s"
            if self.closer is not None:  # if joining failed, the session raises that error
                self._announce(TaskFailed(task="lease", error=said, repeated=False))
        finally:
            await self.abandon()

    async def abandon(self) -> None:
        """Cancel all tasks at once."""
        if self._keeping is not None:
            self._serving.append(self._keeping)
        self._keeping = None
        await self._stop_serving()

    async def _stop_serving(self) -> None:
        tasks = [*self._serving, *(task for task, _ in self._finishing)]
        self._serving.clear()  # a cancelled task's frames hold buffers
        self._finishing.clear()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def let_go(self) -> None:
        """Release all payloads. Call it after the loop has ended."""
        if self.closer is not None:
            self.closer.let_go()
            self.context.deltas.clear()
            self.context.kept.by_round.clear()
            self.context.versions.clear()
            self.fetcher.let_go()
        self._handoff.let_go()

    # Tasks

    def _start(self, work: Coroutine[Any, Any, object]) -> asyncio.Task[None]:
        """Run ``work`` as a task. If it fails, the next ``step`` raises its error."""

        async def guard() -> None:
            try:
                await uncancelled(work)
            except Exception as error:
                self._handoff.fail(error)

        task = asyncio.ensure_future(guard())
        # A task cancelled before it begins would warn that its work was never awaited.
        task.add_done_callback(lambda _: work.close())
        return task

    async def _tell_cautions(self, mailbox: Cautious) -> None:
        for one in await mailbox.cautions():
            event = MailboxCaution(subject=one.subject, detail=one.detail, advice=one.advice)
            self._announce(event)

    def _observe_leases(self, keys: Sequence[str]) -> None:
        if self.watch is not None:
            self.watch.observe_leases(keys)

    async def _after_renewal(self, is_held: bool) -> bool:
        """Return whether this node still has its run and its id."""
        learner, watch = self.settings.learner, self.watch
        is_doubted = self._lease.had_vanished or not is_held or self._handoff.failure is not None
        if watch is not None and is_doubted and not await self.context.identity.confirm():
            # Remove what the new run would take for its own.
            rounds = range(watch.next_round, self._handoff.publishing + 1)
            await self.exchange.delete(layout.snapshot_key(number, learner) for number in rounds)
            await self._lease.release()
            return False
        if is_held:
            live = () if watch is None else tuple(sorted(watch.roster.live))
            self._announce(LeaseRenewed(beat=self._lease.beat, live=live))
            return True
        self._announce(LeaseLost(learner=learner))
        error = LearnerReplaced(
            f"a newer session has joined this run with the learner id {learner!r}, so this one "
            "publishes nothing more. Stop it, or give every session a learner_id of its own (the "
            "sessions of one process share the default)"
        )
        self._fall_silent(error)
        return False

    def _on_replaced(self) -> None:
        """The mailbox holds another run. The next renewal of the lease cleans up."""
        self._fall_silent(ProtocolError(REPLACED))
        self.keeper.check()

    def _fall_silent(self, error: Exception) -> None:
        """Write nothing more, even if ``close`` is never called, and have ``step`` raise."""
        if self.closer is not None:
            self.closer.stop()
        for task in self._serving:
            task.cancel()
        self._handoff.fail(error)
