"""Runs a node in this process: starts its loop thread, joins the run, and stops the node again.

A node has two halves, the ``Learner`` on the training thread and the ``Node`` on the loop thread.
Joining and leaving need both, so the training thread calls into the loop here and waits for it.
"""

import time
from collections.abc import Callable, Mapping
from functools import partial
from random import Random
from typing import Any

from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.arguments import check_finite, check_formats, in_the_runs_names, options_for
from gradientmail.backend.base import Backend, Parameters
from gradientmail.clock import MonotonicClock
from gradientmail.errors import SessionClosed
from gradientmail.events import (
    Closed,
    Event,
    GaveUp,
    MailboxCaution,
    StepsDropped,
    TaskFailed,
)
from gradientmail.events.reporting import Announcer
from gradientmail.exchange.nearby import other_runs
from gradientmail.exchange.records import Manifest
from gradientmail.handoff import Handoff, Version
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.filesystem.store import folder_of
from gradientmail.node.node import Node, Settings, planned
from gradientmail.run import Run, arrays_over
from gradientmail.runtime.loop_thread import LoopThread
from gradientmail.runtime.signals import is_from_signal
from gradientmail.training.checkpoint import Checkpoint
from gradientmail.training.learner import Learner
from gradientmail.training.model_warnings import model_warnings

LEAVE_SECONDS = 30.0
"""Seconds that a clean exit waits for the store to finish a commit and delete the lease."""
ABANDON_SECONDS = 0.8
"""Seconds that an exit by exception waits for the store to delete the lease."""
EXIT_CALLBACKS_SECONDS = 5.0
"""Seconds that an exit waits for callbacks that may be blocked."""


class Host:
    """Owns both halves of a node. Used on the training thread.

    ``join`` sets the attributes ``learner`` and ``checkpoint``.
    """

    learner: Learner
    checkpoint: Checkpoint

    def __init__(
        self,
        parameters: Parameters,
        mailbox: Mailbox,
        settings: Settings,
        *,
        backend: Backend,
        merging: Backend,
        announce: Announcer,
        announce_in_step: Callable[[Event], None],
    ) -> None:
        """Start the loop thread. ``backend`` is the model's; ``merging`` closes the rounds."""
        self.parameters, self._settings, self._announce = parameters, settings, announce
        self._mailbox = mailbox
        self._backend, self._merging, self._pool = backend, merging, backend.pool()
        self.thread = LoopThread(f"gradientmail-{settings.learner}")
        self.handoff = handoff = Handoff(wake=self._wake, tell_here=announce_in_step)
        self.thread.gives_way = lambda: handoff.is_copying
        self.node = Node(
            mailbox,
            settings,
            handoff,
            clock=MonotonicClock(),
            random=Random(),
            offload=self.thread.offload,
            hashing=self.thread.hash,
            take=self._pool.take,
            announce=announce,
        )

    def _wake(self) -> None:
        """Wake the loop thread, so that it reads the handoff."""
        if (courier := self.node.courier) is not None:
            self.thread.notify(courier.woken.set)

    # Joining

    def join(self, wanted: DiLoCo | None, claim_model: Callable[[], None]) -> DiLoCo:
        """Create the run, or load its newest commits into the model. Return the run's options.

        ``claim_model`` closes other sessions that train the same model. It is called as late as
        possible, so that those sessions stay open if this node cannot join.
        """
        parameters, node, call = self.parameters, self.node, self.thread.call
        if wanted is not None:
            self._check_formats(wanted)
        manifest = in_the_runs_names(
            parameters, lambda: call(node.look(parameters.schema, wanted, parameters.averaged))
        )
        schema, averaged = parameters.schema, parameters.averaged
        algorithm = wanted or options_for(schema)
        call(node.make_room(manifest, schema, algorithm))
        if manifest is None:
            claim_model()
            largest = max(fragment.theta.nbytes for fragment in planned(schema, algorithm))
            manifest = call(node.find(largest)) or self._create(algorithm)
        run, versions = call(node.enter(manifest, schema, wanted, self._backend, averaged))
        self._check_formats(run.algorithm)
        claim_model()
        call(node.hold_lease())
        for version in versions:
            parameters.apply(parameters.stage(version.arrays))
        self._start(run, versions)
        return run.algorithm

    def _check_formats(self, algorithm: DiLoCo) -> None:
        for each in {self._backend, self._merging}:
            check_formats(each, self.parameters.schema, algorithm)

    def _create(self, algorithm: DiLoCo) -> Manifest:
        """Copy the model's parameters and create the run from them."""
        schema = self.parameters.schema
        check_finite(self.parameters)
        self._warn_of_nearby_runs()
        buffers = []
        for fragment in planned(schema, algorithm):
            buffer = fragment.theta.blank(self._pool.take)
            self.parameters.capture(arrays_over(self._backend, buffer, fragment.theta))()
            buffers.append(self.thread.call(self.node.set_aside(buffer)))
        averaged, untrained = self.parameters.averaged, self.parameters.fingerprints()
        return self.thread.call(self.node.create(schema, algorithm, buffers, averaged, untrained))

    def _warn_of_nearby_runs(self) -> None:
        if (folder := folder_of(self._mailbox)) and (near := other_runs(folder)):
            detail = f"this session creates a new run in {folder}, although {near}"
            advice = "pass the address of the run that you mean, or an empty folder for a new one"
            self._announce(MailboxCaution(subject="address", detail=detail, advice=advice))

    def _start(self, run: Run, versions: list[Version]) -> None:
        courier = self.thread.call(
            self.node.start(
                run,
                versions,
                parameters=self.parameters,
                backend=self._backend,
                merging=self._merging,
            )
        )
        self.learner = Learner(
            self.parameters,
            versions,
            learner=self._settings.learner,
            rounds_seen=self.node.rounds_seen,
            algorithm=run.algorithm,
            schedule=run.schedule,
            handoff=self.handoff,
            make_blank=courier.blanks.make,
            carry=self.node.carry(run.algorithm),
            poll_interval=self._settings.poll_interval,
        )
        self.checkpoint = Checkpoint(
            run, self._settings.learner, self.learner, self.parameters, self._backend
        )

    def warn_about_model(self, buffers: str) -> None:
        """Report the parts of the model that the run does not exchange."""
        for event in model_warnings(self.parameters, self.checkpoint.run, buffers):
            self.handoff.announce(event)

    def save(self) -> dict[str, Any]:
        """The state for ``Session.state_dict``."""
        state = self.learner.undisturbed(self.checkpoint.save)
        self.learner.saved_at = state["local_step"], tuple(x["version"] for x in state["fragments"])
        return state

    def restore(self, state: Mapping[str, Any]) -> None:
        """Resume from a saved state, taking into account the commits made since it was saved."""

        def load() -> Event:
            history = self.thread.call(self.node.history(self.checkpoint.replacing(state)))
            return self.checkpoint.restore(state, history)

        self.handoff.announce(self.learner.undisturbed(load))

    # Leaving

    def finish_rounds(self) -> None:
        """Wait for the learner's rounds in flight, then write the newest commits into the model."""
        self.parameters.end_training()
        self.parameters.check()  # so that no commit goes into tensors that the model has dropped
        unseen = self.checkpoint.has_moved_unseen()
        missed = self.learner.leave(self.node.patience)
        courier, failed, patience = self.node.courier, None, self.node.patience()
        if missed:
            unread = missed[0] <= self.handoff.unreadable
            self._report_timeout(GaveUp(rounds=missed, waited_seconds=patience, unreadable=unread))
            flushes = self.checkpoint.run.algorithm.flush_on_close
            if flushes and (dropped := self.checkpoint.unflushed(gave_up=True)):
                self._announce(dropped)
        if courier is not None and (not missed or courier.cannot_fetch):
            try:
                failed = self.thread.call(courier.bring_newest(), patience)
            except TimeoutError as late:
                if is_from_signal(late):
                    raise
                error = f"they did not arrive within {patience:g} s"
                self._report_timeout(TaskFailed(task="fetch", error=error, repeated=False))
            self.learner.take_news()
            event = self.checkpoint.unshared(unseen=unseen, reached=courier.in_time >= 0)
            if event and failed is None:  # otherwise the error below is the cause
                self._announce(event)
        self.learner.settle()
        if failed is not None:
            raise failed

    def warn_of_skipped_flush(self, cause: str = "") -> None:
        """Report the steps that a flush would have published, had the block ended normally."""
        counts = self.learner.counts()
        steps = counts.local_step - self.learner.resumed_at
        if self.checkpoint.run.algorithm.flush_on_close and (last := min(max(counts.steps), steps)):
            name = self._settings.learner
            event = StepsDropped(learner=name, steps=last, of=steps, exited=True, cause=cause)
            self.handoff.announce(event)

    def _report_timeout(self, event: GaveUp | TaskFailed) -> None:
        if self._announce.running:  # a blocked callback may be the cause
            self.limit_callbacks()
        self._announce(event)

    def stop(
        self, error: SessionClosed, unregister: Callable[[], None], *, clean: bool, joined: bool
    ) -> None:
        """Delete the lease and stop the loop thread. Unless ``clean``, wait only briefly.

        If the caller is not the training thread, ``step`` raises ``error``, even while it waits.
        ``unregister`` is called before this method waits for the store. If a signal interrupts that
        call or the wait, ``unregister`` is called again.
        """
        try:
            unregister()
            self._sign_off(LEAVE_SECONDS if clean else ABANDON_SECONDS, finish=clean)
        except BaseException as raised:
            if isinstance(raised, KeyboardInterrupt | SystemExit) or is_from_signal(raised):
                unregister()  # a signal ends the wait; delete the lease anyway
                self._sign_off(ABANDON_SECONDS, finish=False)
            raise
        finally:
            try:
                while self.handoff.events:
                    self._announce(self.handoff.events.popleft())
                if joined:
                    name, seen = self._settings.learner, self.learner.rounds_seen
                    self._announce(Closed(learner=name, rounds_seen=seen, clean=clean))
            finally:
                self.thread.stop(0.3)
                self.node.let_go()  # free the payloads now: the session outlives its block
                if joined and self.thread.was_made_here():  # else another thread may be in a step
                    self.learner.let_go()
                else:
                    self.handoff.fail(error)
                self._pool.trim()

    def _sign_off(self, patience: float, *, finish: bool) -> None:
        try:
            self.thread.call(self.node.leave(patience=patience, finish=finish), patience + 0.3)
        except TimeoutError as error:  # the store or a callback hangs; the lease will run out
            if is_from_signal(error):
                raise
            if self._announce.running:
                self.limit_callbacks()

    def withdraw(self, error: SessionClosed) -> None:
        """Make ``step`` raise ``error``, and start to delete the lease. Safe on any thread."""
        self.handoff.fail(error)
        leave = partial(self.node.leave, patience=LEAVE_SECONDS, finish=False)
        self.thread.notify(lambda: self.thread.loop.create_task(leave()))

    def limit_callbacks(self) -> None:
        """Deliver the last events on the loop thread, so that no callback can block the exit."""
        if self._announce.detour is None:
            ends = time.monotonic() + EXIT_CALLBACKS_SECONDS
            self._announce.detour = partial(self.thread.call_until, ends)
