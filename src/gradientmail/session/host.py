"""Runs a node in this process: starts its loop thread, joins the run, and stops the node again.

A node has two halves, the ``Learner`` on the training thread and the ``Node`` on the loop thread.
Joining and leaving need both, so the training thread calls into the loop here and waits for it.
"""

import math
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any

from gradientmail import diagnostics
from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.backend import backend_for
from gradientmail.clock import MonotonicClock, inline
from gradientmail.diagnostics.lost_steps import lost_steps, skipped_flush
from gradientmail.diagnostics.model import model_warnings
from gradientmail.errors import SessionClosed
from gradientmail.events import (
    Closed,
    ClosingWaits,
    Event,
    GaveUp,
    MailboxCaution,
    NeverClosed,
    TaskFailed,
)
from gradientmail.events.reporting import Announcer, called
from gradientmail.exchange.nearby import other_runs
from gradientmail.exchange.records import Manifest
from gradientmail.learner.checkpoint import Checkpoint
from gradientmail.learner.handoff import Blank, Handoff
from gradientmail.learner.learner import Learner, Outlook
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.filesystem.store import folder_of
from gradientmail.run import Fragment, Run, arrays_over, matching_run, planned
from gradientmail.runtime import open_sessions
from gradientmail.runtime.loop_thread import LoopThread
from gradientmail.runtime.open_sessions import Board, Peers
from gradientmail.session.arguments import (
    bound,
    check_arguments,
    check_finite,
    check_formats,
    for_store,
    in_the_runs_names,
    options_for,
    reopened,
    store_at,
)
from gradientmail.session.member import Request, Terms
from gradientmail.session.ranks.membership import suggest_group
from gradientmail.syncer.creating import Draft
from gradientmail.syncer.node import Node
from gradientmail.syncer.scratch.budget import Budget
from gradientmail.syncer.scratch.folder import Scratch, open_scratch

if TYPE_CHECKING:
    from gradientmail.session.ranks.leader import Leader

LEAVE_SECONDS = 30.0
"""Seconds that a clean exit waits for the store to finish a commit and delete the lease."""
ABANDON_SECONDS = 0.8
"""Seconds that an exit by exception waits for the store to delete the lease."""
HURRIED_SECONDS = 20.0
"""After a signal of ``stop_on``, ``close`` waits this long for its rounds. Clouds give 30 s."""
HURRIED_CALL_SECONDS = 2.0
"""It then waits this long for the newest commits, and again for the deletion of the lease."""
WARN_SHARE = 0.2
"""``close`` warns once it has waited this share of its patience for a commit."""
CLOSED = "this session is closed; make a new Session to keep training"


class Host:
    """Owns both halves of a node. It is a ``Member``, and is used on the training thread."""

    least_samples = 1
    step: Callable[[int], None]
    note: Callable[[Mapping[str, object]], None]
    learner: Learner
    peers: Peers | None = None
    board: Board | None = None

    def __init__(self, request: Request, leader: "Leader | None" = None) -> None:
        """Nothing runs yet. With a ``leader``, the model is that of all its ranks."""
        self._request: Request | None = request
        self._leader, self._announce = leader, Announcer(request.callbacks)
        self.identity = frozenset({id(request.model)})
        self.store: Mailbox | None = None
        self._is_running = self._has_joined = False

    # Joining

    def join(self) -> Terms:
        """Create the run, or load its newest commits into the model."""
        request, self._request = self._request, None  # a closed session must not hold the model
        if request is None:
            raise RuntimeError("a host joins once")
        self._start(request)
        node, handoff, call = self.node, self.handoff, self.thread.call
        run, scratch = self._find_run(request.algorithm)
        self._check_formats(run.algorithm)
        observe = diagnostics.observer(
            run,
            node.settings,
            MonotonicClock(),
            self._announce,
            mailbox=called(self.store),
            exchange_share=lambda: handoff.exchange_share,
        )
        call(node.enter(run, self._backend, observe, scratch))
        # Other sessions of this model are closed late, so that they stay if this one cannot join.
        open_sessions.give_way_to(self.identity)
        call(node.hold_lease())
        for version in handoff.anchors:
            self.parameters.apply(self.parameters.stage(version.arrays))
        call(node.start(self.parameters, self._merging))
        self.learner = learner = Learner(
            self.parameters,
            run,
            handoff,
            name=node.settings.learner,
            make_blank=partial(Blank.of, backend=self._backend, take=self._pool.take),
            carry=node.settings.carry,
            poll_interval=node.settings.shortest_poll,
        )
        self._checkpoint = Checkpoint(run, learner, handoff.anchors, self.parameters, self._backend)
        self.step, self.note, self._has_joined = learner.step, learner.note, True
        self.peers = self._peers(run)
        for event in model_warnings(self.parameters, run, request.buffers):
            handoff.announce(event)
        return Terms(learner.name, run.algorithm, node.settings.shortest_poll)

    def _peers(self, run: Run) -> Peers:
        handoff, watch, settings = self.handoff, self.node.context.watch, self.node.settings

        def is_ending() -> bool:
            last = handoff.stop_round
            is_over = last is not None and watch.next_round > last
            return is_over or handoff.failure is not None or self.learner.signal is not None

        def publish_ahead() -> None:
            is_possible = self._leader is None and self.thread.was_made_here()
            if is_possible and run.algorithm.flush_on_close and not self.learner.has_left:
                self.learner.publish_ahead()

        return Peers(
            quorum_size=run.algorithm.quorum_size,
            lease_timeout=settings.lease_timeout,
            poll=settings.shortest_poll,
            live=lambda: watch.roster.live,
            list_leases=lambda: self.thread.submit(watch.refresh_leases()),
            next_round=lambda: watch.next_round,
            is_ending=is_ending,
            publish_ahead=publish_ahead,
        )

    def _start(self, request: Request) -> None:
        """Check the arguments, bind the model, and start the loop thread."""
        leader, announce = self._leader, self._announce
        check_arguments(request.algorithm, request.backend)
        settings = request.settings(None if leader is None else leader.link.members.learner_id)
        self.store = store = reopened(
            store_at(request.mailbox, announce=announce), announce=announce
        )
        settings = for_store(settings, store)
        if leader is None:
            self._backend = backend_for(request.model)
            self.parameters = bound(self._backend, request.model, request.buffers)
            suggest_group(request.model)
        else:
            self._backend, self.parameters = leader.bind()
        self.identity |= self.parameters.identity
        self._merging, self._pool = request.backend or self._backend, self._backend.pool()
        self.thread = thread = LoopThread(f"gradientmail-{settings.learner}")
        self.handoff = handoff = Handoff(
            wake=lambda: thread.notify(node.woken.set),
            tell_here=announce if leader is None else leader.parameters.announce,
        )
        thread.gives_way = lambda: handoff.is_copying
        self.node = node = Node(
            store,
            settings,
            handoff,
            clock=MonotonicClock(),
            random=Random(),
            offload=thread.offload,
            hashing=thread.hash,
            take=self._pool.take,
            announce=announce,
        )
        self._is_running = True

    def _find_run(self, wanted: DiLoCo | None) -> tuple[Run, Scratch | None]:
        """The run that is there or that this node creates, and the scratch folder for it.

        An existing run is checked before any write. Otherwise a node that cannot join could replace
        a running session with the same id.
        """
        parameters, node, call = self.parameters, self.node, self.thread.call

        def matching(manifest: Manifest) -> Run:
            return in_the_runs_names(
                parameters,
                lambda: matching_run(manifest, parameters.schema, wanted, parameters.averaged),
            )

        if wanted is not None:
            self._check_formats(wanted)
        if (manifest := call(node.exchange.manifest())) is not None:
            run = matching(manifest)
            return run, self._open_scratch(run.fragments, run.algorithm)
        algorithm = wanted or options_for(parameters.schema)
        fragments = planned(parameters.schema, algorithm)
        scratch = self._open_scratch(fragments, algorithm)
        open_sessions.give_way_to(self.identity)
        manifest = call(node.find(max(fragment.theta.nbytes for fragment in fragments)))
        return matching(manifest or self._create(algorithm, scratch)), scratch

    def _check_formats(self, algorithm: DiLoCo) -> None:
        for backend in {self._backend, self._merging}:
            check_formats(backend, self.parameters.schema, algorithm)

    def _open_scratch(self, fragments: Sequence[Fragment], algorithm: DiLoCo) -> Scratch | None:
        opening = open_scratch(
            Budget.of_run(fragments, algorithm.in_flight, self._pool.footprint),
            self.node.settings.scratch,
            memory=self._pool.take,
            gives_way=self.thread.gives_way,
            announce=self._announce,
        )
        return self.thread.call(opening)

    def _create(self, algorithm: DiLoCo, scratch: Scratch | None) -> Manifest:
        """Copy the model's parameters and create the run from them."""
        parameters, buffers = self.parameters, list[memoryview]()
        check_finite(parameters)
        if (folder := folder_of(self.store)) and (near := other_runs(folder)):
            detail = f"this session creates a new run in {folder}, although {near}"
            advice = "pass the address of the run that you mean, or an empty folder for a new one"
            self._announce(MailboxCaution(subject="address", detail=detail, advice=advice))
        for fragment in planned(parameters.schema, algorithm):
            buffer = fragment.theta.blank(self._pool.take)
            parameters.capture(arrays_over(self._backend, buffer, fragment.theta))()
            buffers.append(buffer if scratch is None else self.thread.call(scratch.copy(buffer)))
        untrained = parameters.fingerprints()
        draft = Draft(parameters.schema, algorithm, buffers, parameters.averaged, untrained)
        return self.thread.call(self.node.create(draft))

    # Training

    @property
    def outlook(self) -> Outlook:
        """The state of the run now."""
        return self.learner.outlook()

    def save(self) -> dict[str, Any]:
        """The state for ``Session.state_dict``."""
        return self._undisturbed(self._checkpoint.save)

    def restore(self, state: Mapping[str, Any]) -> None:
        """Resume from a saved state, taking into account the commits made since it was saved."""

        def load() -> None:
            own = self._checkpoint.adopted(state)
            history = self.thread.call(self.node.history(self._checkpoint.replacing(own)))
            self.handoff.announce(self._checkpoint.restore(own, history))
            if warning := self._checkpoint.outdated(own):
                self.handoff.announce(warning)

        self._undisturbed(load)

    def _undisturbed[T](self, work: Callable[[], T]) -> T:
        """Call ``work``. If the session is closed meanwhile, it has seen a mix of parameters."""
        try:
            with self.learner.using_model():
                return work()
        finally:
            if self.learner.has_left:
                raise SessionClosed("a signal handler closed the session during this call")

    def check_lease(self) -> None:
        """Check soon whether the learner id is still this node's."""
        self.thread.notify(self.node.keeper.check)

    # Leaving

    def hurry(self, signal: int) -> None:
        """Note a signal of ``stop_on``."""
        self.learner.hurry(signal)

    def _limited(self, seconds: float) -> float:
        return min(seconds, HURRIED_CALL_SECONDS) if self.learner.signal else seconds

    def check_closable(self) -> None:
        """Raise ``RuntimeError`` if ``close`` would block for ever on this thread."""
        self.thread.check_waitable()

    def close(self) -> None:
        """Wait for the rounds in flight, write the newest commits into the model, and leave."""
        if not self._is_running:  # a signal handler has closed the session just now
            return
        learner, handoff, failed = self.learner, self.handoff, None
        self.parameters.end_training()
        self.parameters.check()  # so that no commit goes into tensors that the model has dropped
        moved_unseen = self._checkpoint.has_moved_unseen()
        if self._finish_rounds() or handoff.unreadable >= 0:
            patience = self._limited(handoff.patience)
            try:
                failed = self.thread.call(self.node.fetcher.bring_newest(), patience)
            except TimeoutError:
                error = f"they did not arrive within {patience:g} s"
                self._announce.unless_blocked(TaskFailed(task="fetch", error=error, repeated=False))
            learner.take_news()
        learner.settle()
        if failed is not None:
            raise failed
        run = self._checkpoint.run
        if event := lost_steps(learner.name, run, learner.counts, moved_unseen=moved_unseen):
            self._announce.unless_blocked(event)
        self._stop(clean=True)

    def _finish_rounds(self) -> bool:
        """Publish the last snapshots and wait for their commits. False if they did not come."""
        learner, handoff = self.learner, self.handoff
        learner.begin_to_leave()
        since, seen, has_warned = time.monotonic(), learner.rounds_seen, False
        signalled_at = math.inf
        while rounds := learner.publish_last():
            if learner.signal:
                signalled_at = min(signalled_at, time.monotonic())
            if time.monotonic() > signalled_at + HURRIED_SECONDS:
                self._announce.unless_blocked(
                    GaveUp(rounds=rounds, waited_seconds=HURRIED_SECONDS, signalled=True)
                )
                return False
            if learner.rounds_seen != seen:
                since, seen = time.monotonic(), learner.rounds_seen
            waited, most = time.monotonic() - since, handoff.patience
            unread = rounds[0] <= handoff.unreadable
            if waited > most:
                self._announce.unless_blocked(
                    GaveUp(rounds=rounds, waited_seconds=most, unreadable=unread)
                )
                return False
            if waited > WARN_SHARE * most and not has_warned:
                has_warned = True
                handoff.announce(
                    ClosingWaits(rounds=rounds, at_most_seconds=most, unreadable=unread)
                )
            handoff.wait(0.05 if learner.signal else 0.5)
            learner.take_news()
        return True

    def abort(self, error: BaseException | None, *, never_closed: bool = False) -> None:
        """Leave at once, without publishing or waiting for a round."""
        if not self._is_running:
            return
        if isinstance(error, SessionClosed):
            self.handoff.fail(error)  # in case a step waits
        if never_closed:
            self.handoff.events.append(NeverClosed(learner=self.learner.name))
        elif self._has_joined and isinstance(error, SystemExit | GeneratorExit):
            learner, run = self.learner, self._checkpoint.run
            self.handoff.events.extend(skipped_flush(learner.name, run, learner.counts))
        self._stop(clean=False, at_exit=error is None)

    def withdraw(self, error: SessionClosed) -> None:
        """Make ``step`` raise ``error``, and start to delete the lease. Safe on any thread."""
        if self._is_running:
            self.handoff.fail(error)
            leave = partial(self.node.leave, patience=LEAVE_SECONDS, finish=False)
            self.thread.notify(lambda: self.thread.loop.create_task(leave()))

    def _stop(self, *, clean: bool, at_exit: bool = False) -> None:
        """Delete the lease and stop the loop thread. Unless ``clean``, wait only briefly."""
        if not self._is_running:
            return
        self._is_running = False
        try:
            self._sign_off(self._limited(LEAVE_SECONDS) if clean else ABANDON_SECONDS, finish=clean)
        except (KeyboardInterrupt, SystemExit):  # a signal ends the wait; delete the lease anyway
            self._sign_off(ABANDON_SECONDS, finish=False)
            raise
        finally:
            try:
                self._say_goodbye(clean=clean, at_exit=at_exit)
            finally:
                self._let_go()

    def _say_goodbye(self, *, clean: bool, at_exit: bool) -> None:
        """Announce the last events. A callback that hangs must not keep the program from ending."""

        def announce() -> None:
            last = list[Event]()
            while self.handoff.events:
                last.append(self.handoff.events.popleft())
            if self._has_joined:
                name, seen = self.learner.name, self.learner.rounds_seen
                share = self.learner.counts.merged_share()
                last.append(Closed(learner=name, rounds_seen=seen, clean=clean, merged_share=share))
            self._announce.unless_blocked(*last)

        if not at_exit:
            announce()
            return
        with suppress(TimeoutError):
            self.thread.call(inline(announce), ABANDON_SECONDS)

    def _sign_off(self, patience: float, *, finish: bool) -> None:
        with suppress(TimeoutError):  # the store or a callback hangs; the lease will run out
            self.thread.call(self.node.leave(patience=patience, finish=finish), patience + 0.3)

    def _let_go(self) -> None:
        """Free the payloads now: the session outlives its block."""
        self.thread.stop(0.3)
        self.node.let_go()
        if not self._has_joined:
            self.handoff.anchors.clear()
        elif self.thread.was_made_here():
            self.learner.let_go()
        else:  # the training thread may be in a step
            self.handoff.fail(SessionClosed(CLOSED))
        self._pool.trim()
