"""How a node joins a run and ends its part in it: for sessions, the merger and the simulator.

The coroutines here wait only through ``Machine.call`` and the ``wait`` of ``finish``. In a session
both block the training thread, so that it needs no event loop.
"""

import asyncio
import itertools
import math
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from random import Random
from typing import Any, cast

from gradientmail import diagnostics
from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.backend.base import Backend, Parameters
from gradientmail.backend.fingerprints import STATISTIC
from gradientmail.backend.statistics import local_statistics
from gradientmail.clock import Clock, MonotonicClock, Offload
from gradientmail.diagnostics.costs import cloud_of, cost_warnings
from gradientmail.diagnostics.resuming import resumed_state
from gradientmail.events import (
    Callback,
    Closing,
    ClosingWaits,
    Event,
    GaveUp,
    MailboxCaution,
    RunResumed,
    TaskFailed,
)
from gradientmail.events.reporting import called
from gradientmail.exchange import layout
from gradientmail.exchange.nearby import other_runs
from gradientmail.exchange.records import Manifest, Wanted
from gradientmail.exchange.sealing import Payload, Sealing
from gradientmail.learner.checkpoint import differs
from gradientmail.learner.handoff import Blank, Handoff, rounds_held
from gradientmail.learner.learner import Learner
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.billing import is_private
from gradientmail.mailbox.filesystem.store import folder_of
from gradientmail.run import Fragment, Run, arrays_over, costs_of, matching_run, planned
from gradientmail.session.arguments import (
    arithmetic_for,
    check_finite,
    check_formats,
    in_the_runs_names,
    options_for,
)
from gradientmail.syncer.creating import Counting, Draft, Search, seal_initial
from gradientmail.syncer.first_upload import FirstUpload
from gradientmail.syncer.joining import report_pauses, useful_keys
from gradientmail.syncer.node import Node
from gradientmail.syncer.scratch.budget import Budget
from gradientmail.syncer.scratch.folder import Scratch, open_scratch
from gradientmail.syncer.settings import Settings

HURRIED_SECONDS = 20.0
"""After a signal, ``close`` waits this long for its rounds, unless there is a ``stop_timeout``."""
HURRIED_CALL_SECONDS = 2.0
"""It then waits this long for the newest commits, and again for the deletion of the lease."""
WARN_SHARE = 0.2
"""``close`` warns once it has waited this share of its patience for a commit."""
THREADED = cast("Offload", asyncio.to_thread)


@dataclass(frozen=True, slots=True)
class Machine:
    """What a node runs on. By default that is the caller's event loop, in real time."""

    clock: Clock = field(default_factory=MonotonicClock)
    random: Random = field(default_factory=Random)
    offload: Offload = THREADED
    hashing: Offload = THREADED
    call: Callable[[Coroutine[Any, Any, Any], float | None], Awaitable[Any]] = asyncio.wait_for
    """Runs a coroutine on the node's loop, with a timeout in seconds."""
    has_disk: bool = True


class Lifecycle:
    """Both halves of a node: the ``Node`` on the loop, and after ``join`` the ``Learner``."""

    learner: Learner

    def __init__(
        self,
        store: Mailbox,
        settings: Settings,
        backend: Backend,
        handoff: Handoff,
        machine: Machine,
        announce: Callable[[Event], None],
    ) -> None:
        self._store, self._machine, self._announce = store, machine, announce
        self.backend = self._arithmetic = backend
        self.merging: Backend | None = None
        """Computes the rounds that this node closes, if the user has chosen a backend."""
        self.counting = Counting()
        self.billed: bool | None = None
        """Whether the store's traffic costs money, if the user has said so."""
        self.handoff, self.pool = handoff, backend.pool()
        self._signalled_at = math.inf
        self._scratch: Scratch | None = None
        self._overflow: Scratch | None = None
        self._at_hand: dict[int, Payload] = {}
        """By fragment, parameters of the run that ``enter`` need not download."""
        self.node = Node(
            store,
            settings,
            handoff,
            clock=machine.clock,
            random=machine.random,
            offload=machine.offload,
            hashing=machine.hashing,
            take=self.pool.take,
            announce=announce,
        )

    def _call[T](self, work: Coroutine[Any, Any, T], timeout: float | None = None) -> Awaitable[T]:
        return self._machine.call(work, timeout)

    async def join(
        self,
        parameters: Parameters,
        wanted: DiLoCo | None,
        give_way: Callable[[], object] = bool,
        make_learner: Callable[..., Learner] = Learner,
    ) -> Run:
        """Create the run, or load its newest commits into the model.

        An existing run is checked before any write, and before ``give_way`` closes the model's
        other sessions. So a node that cannot join replaces no running one.
        """
        node, call = self.node, self._call

        def matching(manifest: Manifest) -> Run:
            return in_the_runs_names(
                parameters,
                lambda: matching_run(manifest, parameters.schema, wanted, parameters.averaged),
            )

        if (found := await call(node.exchange.manifest())) is not None:
            run = matching(found)
            await self.prepare(run.fragments, run.algorithm)
        else:
            algorithm = options_for(parameters, wanted)
            fragments = planned(parameters.schema, algorithm)
            await self.prepare(fragments, algorithm)
            give_way()
            manifest = await self._find(parameters, fragments)
            run = matching(manifest or await self._create(parameters, algorithm))
            for warning in () if manifest else cost_warnings(self._store, run):
                self._announce(warning)
        await self.enter(run, parameters, give_way)
        if found is not None:
            self._tell_if_resumed(parameters, run)
        for version in self.handoff.anchors:
            parameters.apply(parameters.stage(version.arrays))
        await call(node.start(parameters, self.merging))
        self.learner = make_learner(
            parameters,
            run,
            self.handoff,
            name=node.settings.learner,
            make_blank=partial(Blank.of, backend=self.backend, take=self.pool.take),
            carry=node.settings.carry,
            poll_interval=node.settings.shortest_poll,
        )
        return run

    def _tell_if_resumed(self, parameters: Parameters, run: Run) -> None:
        node, anchors = self.node.context, self.handoff.anchors
        is_other = partial(differs, parameters, self.backend, run, anchors)
        if state := resumed_state(run, node.watch, node.learner, node.clock.wall(), is_other):
            where = called(self._store)
            self._announce(RunResumed(mailbox=where, round=rounds_held(anchors), state=state))

    async def prepare(self, fragments: Sequence[Fragment], algorithm: DiLoCo) -> None:
        """Check that this node can take part in such a run, and choose its scratch folder."""
        self._check_formats(fragments, algorithm)
        if self._machine.has_disk:
            opening = open_scratch(
                Budget.of_run(
                    costs_of(fragments, algorithm),
                    self.node.settings.threads or 1,
                    self.pool.footprint,
                ),
                self.node.settings.scratch,
                memory=self.pool.take,
                gives_way=lambda: self.handoff.is_copying,
                announce=self._announce,
            )
            self._scratch, self._overflow = await self._call(opening)

    def _check_formats(self, fragments: Sequence[Fragment], algorithm: DiLoCo) -> None:
        schema = tuple(spec for fragment in fragments for spec in fragment.specs)
        for backend in {self.backend, self.merging or self.backend}:
            check_formats(backend, schema, algorithm)
        self._arithmetic = arithmetic_for(self.backend, schema, algorithm)

    async def _find(self, parameters: Parameters, fragments: Sequence[Fragment]) -> Manifest | None:
        """Wait for the run, and upload or get its initial parameters; None to create it."""
        exchange, search = self.node.exchange, Search(max(one.theta.nbytes for one in fragments))
        upload, poll = None, self.node.settings.poll_interval
        while isinstance(found := await self._call(self.node.find(search)), str | Wanted):
            if isinstance(found, Wanted):
                upload = FirstUpload(
                    exchange, found.init, self._machine.clock, poll, self._announce
                )
                for one in fragments:
                    sealing = seal_initial(exchange, one.index, self._copy(parameters, one))
                    if await self._keep(one, upload.contribute(await self._call(sealing))):
                        search.seen.add(self._at_hand[one.index].ref.key)
            elif (blob := layout.parse_blob_key(found)) and blob.index < len(fragments):
                one = fragments[blob.index]
                if not await self._keep(
                    one, exchange.recognize(self._copy(parameters, one), [found])
                ):
                    await self._keep(one, exchange.prefetch(found, blob.sha256, one.theta))
        if upload is not None:  # a claim may have come after the creator deleted them
            await self._call(upload.clear())
        return found

    def _copy(self, parameters: Parameters, fragment: Fragment) -> Sealing:
        buffer = fragment.theta.blank(self.pool.take)
        parameters.capture(arrays_over(self.backend, buffer, fragment.theta))()
        return Sealing(buffer, fragment.theta)

    async def _keep(self, fragment: Fragment, getting: Coroutine[Any, Any, Payload | None]) -> bool:
        """Keep a payload in the exchange's cache until this node has entered, if there is one."""
        if (payload := await self._call(getting)) is not None:
            self._at_hand[fragment.index] = payload
            if self._scratch is not None:
                await self._call(self._scratch.set_aside(payload))
        return payload is not None

    async def _create(self, parameters: Parameters, algorithm: DiLoCo) -> Manifest:
        """Copy the model's parameters and create the run from them."""
        scratch, buffers = self._scratch, list[memoryview]()
        self._at_hand.clear()
        check_finite(parameters)
        if (folder := folder_of(self._store)) and (near := other_runs(folder)):
            detail = f"this session creates a new run in {folder}, although {near}"
            advice = "pass the address of the run that you mean, or an empty folder for a new one"
            self._announce(MailboxCaution(subject="address", detail=detail, advice=advice))
        for fragment in planned(parameters.schema, algorithm):
            buffer = self._copy(parameters, fragment).buffer
            buffers.append(buffer if scratch is None else await self._call(scratch.copy(buffer)))
        untrained = {name + STATISTIC: "" for name in local_statistics(parameters)}
        untrained |= parameters.fingerprints()
        draft = Draft(
            parameters.schema, algorithm, buffers, parameters.averaged, untrained, self.counting
        )
        return await self._call(self.node.create(draft))

    async def enter(
        self, run: Run, parameters: Parameters | None = None, give_way: Callable[[], object] = bool
    ) -> None:
        """Get the run's newest parameters, from the model if it has them, and take the lease."""
        self._check_formats(run.fragments, run.algorithm)
        if (is_billed := self.billed) is None:  # only a store that has answered knows its address
            is_billed = self.node.settings.is_billed and not is_private(self._store)
        self.node.settings = replace(self.node.settings, is_billed=is_billed)
        observe = diagnostics.observer(
            run,
            self.node.settings,
            self._machine.clock,
            self._announce,
            mailbox=called(self._store),
            cloud=cloud_of(self._store) if is_billed else "",
            handoff=self.handoff,
        )
        survey, exchange = await self._call(self.node.survey(run, observe)), self.node.exchange
        for one in run.fragments:
            if parameters is not None and not exchange.held(run.manifest.init[one.index]):
                keys = useful_keys(run, survey.watch.progress, one.index)
                await self._keep(one, exchange.recognize(self._copy(parameters, one), keys))
        folders = self._scratch, self._overflow
        await self._call(self.node.enter(survey, self.backend, self._arithmetic, *folders))
        self._at_hand.clear()
        give_way()
        await self._call(self.node.hold_lease())

    def hurry(self, signal: int) -> None:
        """Note a signal of ``stop_on``. The first one starts the ``stop_timeout``."""
        if self.node.settings.stop_timeout:
            self._signalled_at = min(self._signalled_at, self._machine.clock.now())
        self.learner.hurry(signal)

    def _hurried_seconds(self) -> tuple[float, float]:
        """After a signal, the time for the rounds, and for each of the two calls that follow."""
        if (whole := self.node.settings.stop_timeout) is None:
            return HURRIED_SECONDS, HURRIED_CALL_SECONDS
        call = min(HURRIED_CALL_SECONDS, 0.08 * whole)
        return whole - 2.5 * call, call

    def limited(self, seconds: float) -> float:
        """How long a leaving node waits for a call that may usually take ``seconds``."""
        return min(seconds, self._hurried_seconds()[1]) if self.learner.signal else seconds

    async def finish(
        self, wait: Callable[[float], Awaitable[object]], warn: Callback
    ) -> tuple[int, ...]:
        """Finish the last rounds and write their commits into the model; return those given up.

        ``wait`` returns when the handoff has news, or after so many seconds.
        """
        learner, handoff, failed = self.learner, self.handoff, None
        if gave_up := await self._finish_rounds(wait):
            warn(gave_up)
        if not gave_up or handoff.unreadable >= 0:
            patience = self.limited(handoff.patience)
            try:
                failed = await self._call(self.node.fetcher.bring_newest(), patience)
            except TimeoutError:
                error = f"they did not arrive within {patience:g} s"
                warn(TaskFailed(task="fetch", error=error, repeated=False))
            learner.take_news()
        learner.settle()
        if failed is not None:
            raise failed
        return gave_up.rounds if gave_up else ()

    async def _finish_rounds(self, wait: Callable[[float], Awaitable[object]]) -> GaveUp | None:
        learner, handoff, now = self.learner, self.handoff, self._machine.clock.now
        learner.begin_to_leave()
        since, seen, has_warned = now(), learner.rounds_seen, False
        began, reports = since, itertools.accumulate(report_pauses())
        report_at = next(reports)
        while rounds := learner.publish_last():
            if (seconds := now() - began) >= report_at:
                report_at = next(later for later in reports if later > seconds)
                handoff.announce(Closing(rounds_left=learner.rounds_left(), seconds=seconds))
            if learner.signal:
                self._signalled_at = min(self._signalled_at, now())
            if now() > self._signalled_at + (limit := self._hurried_seconds()[0]):
                return GaveUp(rounds=rounds, waited_seconds=limit, signalled=True)
            if learner.rounds_seen != seen:
                since, seen = now(), learner.rounds_seen
            waited, most, unread = now() - since, handoff.patience, rounds[0] <= handoff.unreadable
            if waited > most:
                return GaveUp(rounds=rounds, waited_seconds=most, unreadable=unread)
            if waited > WARN_SHARE * most and not has_warned:
                has_warned = True
                event = ClosingWaits(rounds=rounds, at_most_seconds=most, unreadable=unread)
                handoff.announce(event)
            await wait(0.05 if learner.signal else 0.5)
            learner.take_news()
        return None
