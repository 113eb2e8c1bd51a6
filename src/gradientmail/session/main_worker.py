"""Runs a session's node in this process: starts its background thread, and stops it again."""

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, wait
from contextlib import ExitStack, suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from gradientmail.backend import backend_for
from gradientmail.core.running_node import Executors
from gradientmail.core.syncer.syncer import TrainingSyncer
from gradientmail.errors import SessionClosed, TrainingIncomplete
from gradientmail.events import Callback, Event, HungUp, NeverClosed, TaskFailed
from gradientmail.events.reporting import EventEmitter, in_words, logger, shown_address
from gradientmail.features.admission.admission import Admission, Statement
from gradientmail.features.admission.jobs import JobLog, early_stop
from gradientmail.features.admission.reached_rates import ReachedRates, mark_of
from gradientmail.features.departures.causes import (
    HUNG_UP,
    UNCLOSED,
    Cause,
    cause_of_error,
    cause_of_stop,
    is_effect_of_signal,
)
from gradientmail.features.departures.reporting import DepartureReporter, DepartureWriter
from gradientmail.features.diagnostics.lost_steps import skipped_flush
from gradientmail.features.diagnostics.model import model_warnings
from gradientmail.features.diagnostics.optimizers import OptimizerWatch, StepCheck
from gradientmail.features.diagnostics.progress import MeanSpeeds
from gradientmail.features.diagnostics.skipped_steps import SkippedSteps, StepReporter
from gradientmail.features.job.fields import LoopState
from gradientmail.features.job.holdings import CountReason
from gradientmail.features.job.last_round import request_end
from gradientmail.features.job.outcome import Outcome, outcome_of
from gradientmail.features.job.state import RunState
from gradientmail.features.job.stop_reasons import StopReason
from gradientmail.features.main_node.role import MainRole
from gradientmail.features.metrics.closed_results import ClosedResults
from gradientmail.features.metrics.evaluations import Evaluation, EvaluationLog
from gradientmail.mailbox.base import Mailbox
from gradientmail.mailbox.blocking import BlockingMailbox
from gradientmail.node.arguments import (
    bound,
    check_algorithm,
    for_store,
    reopened,
    store_at,
)
from gradientmail.node.failed_attempt import CHECKPOINTED
from gradientmail.node.joiner import JobJoiner, Request
from gradientmail.node.learner import ExtendedLearner
from gradientmail.node.rescue import Rescue
from gradientmail.node.seeds import claim_seed, seed_of_creator
from gradientmail.node.settings import ExtendedSettings
from gradientmail.node.shared_state import ExtendedSharedState
from gradientmail.session.constants import share_constants
from gradientmail.session.data_services import DataServices
from gradientmail.session.job.job_worker import JoinResult, StoreRequest
from gradientmail.session.last_events import closed, warnings_at_close
from gradientmail.session.nan_recovery import NanCounter
from gradientmail.session.node_settings import is_for_published_nodes, settings_for
from gradientmail.session.ranks.process_group import check_no_replicas, has_ranks
from gradientmail.session.states import CLOSED
from gradientmail.session.worker import NOTHING_SAVED, Ending, SessionArguments, Worker
from gradientmail.utils import open_sessions
from gradientmail.utils.clock import at_once, inline
from gradientmail.utils.loop_thread import LoopThread, is_background_thread
from gradientmail.utils.process_marks import marked_alive

if TYPE_CHECKING:
    from gradientmail.session.ranks.leader import Leader

LEAVE_SECONDS = 30.0
"""Seconds that a clean exit waits for the store to finish a commit and delete the lease."""
ABANDON_SECONDS = 0.8
"""Seconds that an exit by exception waits for the store to delete the lease."""
FAILURE_SECONDS = 1.2
"""A node that has failed waits this much longer, so that a distant store gets its record."""
BLOCKED_SECONDS = 0.3
"""A background thread that is this late is considered blocked, and is abandoned."""
SETTLE_DATA_SECONDS = 10.0
"""Seconds that a clean exit waits for the store to record which data was trained on."""
PAUSE_SECONDS = 5.0
"""Seconds that a node waits for the store to delete its lease when it pauses."""
EVALUATION_SECONDS = 10.0
"""Seconds that a closed session waits for the store to take an evaluation or an early stop."""


class MainWorker(Worker):
    """The ``Worker`` that runs a node: in its only process, or on its first rank.

    It joins the run, owns the background thread, and leaves the run again. Used on the training
    thread.
    """

    least_samples = 1
    _optimizers: OptimizerWatch | None = None
    _rates: ReachedRates | None = None

    def __init__(self, arguments: SessionArguments, leader: "Leader | None" = None) -> None:
        """Start nothing yet. With a ``leader``, the model spans all ranks of its group."""
        self._arguments: SessionArguments | None = arguments
        self._leader = leader
        self._emit = EventEmitter(arguments.callbacks)
        self._news = DepartureReporter(self._emit)
        self.identity = frozenset({id(arguments.model)})
        self._is_running = False
        self.thread_id = threading.get_ident()
        self._has_joined = False
        self._has_resumed = False
        self._has_saved = False
        self._is_paused = False
        self._marks: list[Future[None]] = []
        self._while_alive = ExitStack()
        self._failure: TrainingIncomplete | None = None
        """The error of a job that has failed, once its weights are saved."""

    # Joining

    def join(self) -> JoinResult:
        """Create the run, or load its newest commits into the model."""
        arguments = self._arguments
        self._arguments = None  # a closed session must not hold the model
        if arguments is None:
            raise RuntimeError("a worker joins once")
        check_algorithm(arguments.algorithm)
        settings = settings_for(arguments.options, self._leader)
        store = reopened(store_at(arguments.mailbox, emit=self._emit), emit=self._emit)
        self.store = store
        joiner = self._start(arguments, settings, store)
        self._admission = Admission(
            arguments.statement,
            arguments.intent,
            self.parameters,
            address=shown_address(store),
            learner=self._learner_id,
            ranks=1 if self.broadcast is None else self.broadcast.ranks,
        )
        request = Request(
            binding=arguments.binding,
            counting=arguments.counting,
            gate=self._admission,
            close_other_sessions=partial(open_sessions.give_way_to, self.identity),
        )
        node = at_once(joiner.join_job(self.parameters, arguments.algorithm, request))
        self._node = node
        share_constants(node, self.thread.call, states_change="frozen" in arguments.intent.changes)
        self.main_role = MainRole(node.syncer, node.shared_state, store, self.thread)
        self._watch_rates(arguments.statement)
        run = node.run
        if joiner.has_created:
            node.learner.keep_seeds(seed_of_creator(run.manifest))
        self._speeds = MeanSpeeds(node.job)
        self._departure_writer = DepartureWriter(node.syncer, node.shared_state)
        self._rescue = Rescue(node.checkpoint, self._checked_settings, self._emit.unless_blocked)
        node.learner.before_failing = self._before_failing
        self._has_joined = True
        self._news.syncer = node.syncer
        self.thread.notify(self._departure_writer.take_place)
        self.data_services = DataServices.start(
            node,
            self.thread,
            self.parameters if self._leader is None else self._leader.part.own,
            emit=self._emit,
            has_resumed=lambda: self._has_resumed,
            has_ranks=self._leader is not None,
            changes_data="data" in arguments.intent.changes,
        )
        if joiner.has_created and run.averaged and arguments.binding.buffers is None:
            logger.info('the new run averages the statistics of batch norm, unless buffers="local"')
        for event in model_warnings(run, node.learner.model_state.names):
            node.shared_state.emit(event)
        self._optimizers = OptimizerWatch(
            self.identity,
            self.data_services.first_batches,
            SkippedSteps(arguments.model),
            self._replica_check(),
        )
        node.learner.before_act.append(StepReporter(node.job.counts, self.note_batches).note_act)
        settings = node.syncer.settings
        manifest = run.manifest
        found_ended = self.run_state.is_finished or self._admission.has_stopped_early
        self._closed_results = ClosedResults(self.run_state.rounds_seen if found_ended else None)
        return JoinResult(
            settings.learner,
            run.algorithm,
            settings.steady_poll,
            manifest.unit,
            manifest.samples,
            self._admission.has_stopped_early,
            self._admission.has_described,
            found_ended,
        )

    def _watch_rates(self, statement: Statement) -> None:
        def record(rate: float) -> None:
            self._marks.append(self._mark(mark_of(self._admission.job, rate)))

        if statement.rates is not None:
            self._rates = ReachedRates(statement.rates, record)

    def _mark(self, mark: str) -> Future[None]:
        """Store a mark on the run's job, in the background."""
        exchange = self.syncer.exchange
        return self.thread.submit(JobLog(exchange.mailbox, exchange.run_id).add_mark(mark))

    def _watching(self, step: Callable[[int], None]) -> Callable[[int], None]:
        def watched_step(samples: int) -> None:
            if (rates := self._rates) is not None:
                rates.note_step()
            step(samples)

        return step if self._rates is None else watched_step

    def _replica_check(self) -> StepCheck | None:
        """Return a check that no rank outside this node trains the same replica of the model."""
        if self._leader is not None or not has_ranks():
            return None
        from gradientmail.session.ranks.replicas import ReplicaCheck

        return ReplicaCheck(self.syncer.exchange.run_id, self.shared_state.fail).observe

    def _start(
        self, arguments: SessionArguments, settings: ExtendedSettings, store: Mailbox
    ) -> JobJoiner:
        """Bind the model, and start the background thread."""
        leader = self._leader
        emit = self._emit
        self._learner_id = settings.learner
        self._checked_settings = settings
        if leader is None:
            backend = backend_for(arguments.model)
            self.parameters = bound(backend, arguments.model, arguments.binding)
            check_no_replicas(arguments.model)
        else:
            backend, self.parameters = leader.bind()
        if arguments.binding.buffers is None and is_for_published_nodes(arguments):
            self.parameters.select(())
        self.identity |= self.parameters.identity
        thread = LoopThread(f"gradientmail-{settings.learner}", settings.threads or 1)
        emit_here: Callback = emit if leader is None else leader.parameters.emit
        if settings.recover_from_nan:
            emit_here = NanCounter(
                emit_here,
                reset=self.parameters.reset_optimizers,
                merged_steps=lambda: self.shared_state.job.counts.merged(),  # noqa: PLW0108
                give_up=lambda: self.shared_state.fail(self._fail(Outcome.DIVERGED)),
            )
        shared_state = ExtendedSharedState(
            lambda: thread.notify(self.syncer.context.woken.set), emit_here
        )
        self.thread = thread
        self.shared_state = shared_state
        thread.gives_way = lambda: shared_state.is_copying
        call = partial(inline, thread.call)
        executors = Executors(offload=thread.offload, hashing=thread.hash, call=call)
        joiner = JobJoiner(
            store, for_store(settings, store), backend, shared_state, executors, self._news
        )
        self._connection = joiner.connection
        self._gate = joiner.gate
        self._while_alive.enter_context(marked_alive(joiner.connection.token))
        self._pool = backend.pool()
        self._is_running = True
        return joiner

    # Training

    @property
    def is_main(self) -> bool:
        """True, since this process runs the node."""
        return True

    @property
    def learner(self) -> ExtendedLearner:
        """The part of the node that runs on the training thread."""
        return self._node.learner

    @property
    def syncer(self) -> TrainingSyncer:
        """The part of the node that runs on the background thread."""
        return self._node.syncer

    @property
    def step(self) -> Callable[[int], None]:
        """The function that counts an optimizer step's samples, and syncs what is due."""
        self.resume()
        return self._watching(self.learner.step)

    @property
    def note(self) -> Callable[[Mapping[str, object]], None]:
        """The function that adds metrics to the next step."""
        return self.learner.metrics.note

    def note_batches(self, batches: int) -> None:
        """Note that the script has trained on some batches, with or without optimizer steps."""
        if (optimizers := self._optimizers) is not None:  # a signal handler may close at any line
            optimizers.skipped_steps.count(batches)

    def count_steps(self) -> int:
        """The learner's steps."""
        return self.shared_state.job.counts.step

    @property
    def run_state(self) -> RunState:
        """The state of the run now."""
        return self.learner.run_state()

    def emit(self, event: Event) -> None:
        """Send an event to the callbacks. Once the node has left, they run on this thread."""
        if self._is_running:
            self.shared_state.emit(event)
        else:
            self._emit.unless_blocked(event)

    def log(self, evaluations: Sequence[Evaluation]) -> None:
        """Store evaluations in the background. After leaving, wait for the store."""
        if not self._closed_results.admits(evaluations):
            return
        if self._is_running:
            is_ahead = any(self.learner.counts.mean_unmerged())
            self.thread.notify(partial(self._node.evaluations.add, evaluations, is_ahead=is_ahead))
        else:
            run_id = self.syncer.exchange.run_id
            self._after_leaving(
                "evaluation", lambda store: EvaluationLog(store, run_id).append(evaluations)
            )

    def save(self) -> dict[str, Any]:
        """The state for ``Session.state_dict``."""

        def read() -> dict[str, Any]:
            if self.shared_state.rounds_seen < 0 and not self._has_saved:
                self._has_saved = True  # so that the run is not taken for a failed attempt
                wait([self._mark(CHECKPOINTED)], ABANDON_SECONDS)
            return self._node.checkpoint.save()

        return self._undisturbed(read)

    def restore(self, state: Mapping[str, Any]) -> None:
        """Resume from a saved state, taking into account the commits made since it was saved."""
        checkpoint = self._node.checkpoint

        def load() -> None:
            adopted = checkpoint.adopted(state)
            history = self.thread.call(self.syncer.history(checkpoint.replacing(adopted)))
            claiming = claim_seed(
                self.syncer.exchange,
                self.syncer.poller,
                self.learner.name,
                adopted["seed"],
                adopted["learner"],
            )
            if not self.thread.call(claiming):
                adopted = {**adopted, "seed": self.learner.seed}
            self.shared_state.emit(checkpoint.restore(adopted, history))
            self._has_resumed = True
            self._speeds = MeanSpeeds(self.shared_state.job)  # the count of samples has jumped
            if warning := checkpoint.outdated(adopted):
                self.shared_state.emit(warning)

        if state is not NOTHING_SAVED:
            self._undisturbed(load)

    def _undisturbed[T](self, work: Callable[[], T]) -> T:
        """Call ``work``; raise ``SessionClosed`` if a signal handler closes the session meanwhile.

        In that case ``work`` may have read a mix of old and new parameters.
        """
        try:
            with self.learner.using_model():
                return work()
        finally:
            if self.learner.has_left:
                raise SessionClosed("a signal handler closed the session during this call")

    def check_lease(self) -> None:
        """Schedule a check that no other session has taken over this learner id."""
        self.thread.notify(self._connection.renewer.check)

    def pause(self) -> None:
        """Step out of the run until ``resume``: make no requests, and hold no lease."""
        if self._is_running and not self._is_paused:
            self._is_paused = True
            pausing = self._gate.pause(self._learner_id, self._connection.token)
            with suppress(Exception):  # at worst, the lease runs out
                self.thread.call(pausing, PAUSE_SECONDS)

    def resume(self) -> None:
        """Return to the run, if the node is paused."""
        if self._is_paused and self._is_running:
            self._is_paused = False
            self.thread.notify(self._gate.open)
            self.check_lease()

    # Leaving

    def note_rate_applied(self, *, is_applied: bool = True) -> None:
        """Set whether each snapshot reports the ``rate_factor``."""
        self.learner.note_rate_applied(is_applied=is_applied)

    def note_stop_signal(self, signal: int) -> None:
        """Record a ``stop_on`` signal."""
        self._node.note_stop_signal(signal)

    def hang_up(self) -> None:
        """Record that SIGHUP ends this process, and delete the lease. For a signal handler."""
        if not self._is_running:
            return
        max_wait = ABANDON_SECONDS + FAILURE_SECONDS

        async def leave() -> None:
            await self._departure_writer.leave(HUNG_UP, max_wait=max_wait, finish=False)
            self._emit(HungUp(learner=self.learner.name))

        leaving = self.thread.submit(leave())
        deadline = time.monotonic() + max_wait
        while not leaving.done() and time.monotonic() < deadline:
            with suppress(BaseException):  # a DataLoader's handler raises as its workers die too
                time.sleep(0.01)

    def end_run(self, *, waits: bool = False) -> None:
        """Ask all nodes to end the run. If it ``waits``, the request is stored when it returns."""
        if waits and not is_background_thread():  # a callback would wait for its own thread
            at_once(self._node.end_run())
        else:
            self.shared_state.job.length.is_cut_short = True
            self.thread.notify(partial(request_end, self.syncer))

    def compare(self, statement: Statement) -> None:
        """Raise ``RunConfigMismatch`` unless the run's job has this part too."""
        job = self._admission.job_of(statement, self._node.run.algorithm)
        counts = self.shared_state.job.counts
        has_stepped = counts.step > counts.resumed_at
        self.thread.call(self._admission.compare_more(job, statement, has_stepped=has_stepped))
        self._watch_rates(statement)

    def record_early_stop(self, statement: Statement) -> None:
        """After leaving, record that early stopping has ended the job."""
        stop = early_stop(self.run_state.rounds_seen, statement.early_stopping, statement.data_name)
        run_id = self.syncer.exchange.run_id
        self._after_leaving("early stop", lambda store: JobLog(store, run_id).add_early_stop(stop))

    def _after_leaving(self, task: str, request: StoreRequest) -> None:
        """Wait briefly for the store, and only warn: the script may not have saved its model."""
        if self.store is None:
            return
        store = BlockingMailbox(self.store, "gradientmail-closed")
        try:
            store.call(request(store.mailbox), EVALUATION_SECONDS)
        except Exception as error:
            self._emit(TaskFailed(task=task, error=in_words(error), repeated=False))
        finally:
            store.stop()

    def report_loop(self, state: LoopState) -> None:
        """Let the next snapshots tell the other nodes of this state of the training loop."""
        self.shared_state.job.loop = state

    def await_elder(self) -> bool:
        """Return whether a node that was in the run before this one is alive. It may wait."""
        return self.learner.elders.await_one()

    def end_by_count(self) -> None:
        """Let the run end by its samples, since the script does not read whole, equal epochs."""
        self.shared_state.job.counts.trail.end_by_count(CountReason.UNEVEN_EPOCHS)

    def await_end(self) -> bool:
        """After a loop's last step, wait for the run's end. Return True if the run lacks steps."""
        return self.learner.await_end()

    def check_closable(self) -> None:
        """Raise ``RuntimeError`` if ``close`` would block forever on this thread."""
        self.thread.check_waitable()

    def close(self, reason: StopReason, cause: Cause | None = None) -> Ending:
        """Wait for the rounds in flight, write the newest commits into the model, and leave.

        If the model's weights are far ahead of the commits, it keeps them: see ``Outcome``.
        """
        if not self._is_running:  # a signal handler has closed the session just now
            return Ending(holds_commit=True, failure=None)
        learner = self.learner
        self.parameters.end_training()
        self.parameters.check()  # so that no commit goes into tensors that the model has dropped
        pause = partial(inline, self.shared_state.wait)
        try:
            given_up = at_once(self._node.finish(reason, pause, self._emit.unless_blocked))
        except TrainingIncomplete as error:
            self._stop(self._cause(error), None)
            return Ending(holds_commit=False, failure=error)
        except Exception as error:
            if self._node.outcome.keeps_weights:
                error.add_note(str(self._fail(self._node.outcome)))
            raise
        outcome = self._node.outcome
        if outcome is Outcome.UNCOUNTED or not outcome.keeps_weights:
            for warning in warnings_at_close(self._node, reason):
                self._emit.unless_blocked(warning)
        is_excused = outcome is Outcome.UNCOUNTED or learner.run_state().is_interrupted
        if outcome is not Outcome.MERGED and is_excused:
            self._rescue.save()
        elif outcome is not Outcome.MERGED:
            self._fail(outcome)
        with suppress(Exception):  # at worst, some data is trained on twice
            max_wait = ABANDON_SECONDS if learner.signal or given_up else SETTLE_DATA_SECONDS
            self.thread.call(self.data_services.settle(), max_wait)
        reason = self.shared_state.job.stop_reason() or reason
        self._stop(self._cause(self._failure, cause, reason), reason)
        return Ending(holds_commit=not outcome.keeps_weights, failure=self._failure)

    def _fail(self, outcome: Outcome) -> TrainingIncomplete:
        """Save the model's weights in a file, and return the error that names it."""
        if self._failure is None:
            self._rescue.save()
            self._failure = self._rescue.error(outcome, self._node.holdings())
        return self._failure

    def _before_failing(self, error: BaseException) -> BaseException:
        """Save weights that a fatal error of the background thread would leave nowhere else."""
        if isinstance(error, SessionClosed | TrainingIncomplete):
            return error
        outcome = self._node.outcome_without_nan()
        if outcome is Outcome.RUN_LOST:
            return self._fail(outcome)
        if outcome.keeps_weights:
            self._rescue.save()
        return error

    def abort(self, error: BaseException | None, *, unclosed: Cause | None = None) -> None:
        """Leave at once, without publishing or waiting for a round."""
        if not self._is_running:
            return
        if isinstance(error, SessionClosed):
            self.shared_state.fail(error)  # in case a step waits
        if unclosed is not None:
            self.shared_state.events.append(NeverClosed(learner=self.learner.name))
        elif self._has_joined and isinstance(error, SystemExit | GeneratorExit):
            learner = self.learner
            run = self._node.run
            self.shared_state.events.extend(skipped_flush(learner.name, run, learner.counts))
        try:
            self._rescue_in_outage()
        finally:
            self._stop(self._cause(error, unclosed), None, at_exit=error is None)

    def _rescue_in_outage(self) -> None:
        """Save weights that are far ahead of the run, if this thread can read them by itself."""
        can_read = self._has_joined and self._leader is None and self.thread.was_made_here()
        if not can_read or not outcome_of(self._node.holdings()).keeps_weights:
            return
        with suppress(Exception):  # the device may be what has failed
            if not self.parameters.not_finite():
                self._rescue.save()

    def _cause(
        self,
        error: BaseException | None,
        of_script: Cause | None = None,
        reason: StopReason = StopReason.PROGRAM,
    ) -> Cause:
        """Why this node leaves. An error on another rank precedes this rank's own."""
        of_rank = None if self._leader is None else self._leader.link.cause
        cause = of_rank or cause_of_error(error)
        if not self._has_joined:
            return cause or UNCLOSED
        stop_signal = self.shared_state.signal
        if cause is not None and not (stop_signal and is_effect_of_signal(error)):
            return cause
        if of_script is not None and self.shared_state.job.stop_reason() is None:
            return of_script
        return cause_of_stop(self.shared_state.job.stop_reason() or reason, stop_signal)

    def withdraw(self, error: SessionClosed) -> None:
        """Make ``step`` raise ``error``, and start to delete the lease. Safe on any thread."""
        if self._is_running:
            self.shared_state.fail(error)
            cause = self._cause(None)
            leave = partial(
                self._departure_writer.leave, cause, max_wait=LEAVE_SECONDS, finish=False
            )
            self.thread.notify(lambda: self.thread.loop.create_task(leave()))

    def _stop(self, cause: Cause, reason: StopReason | None, *, at_exit: bool = False) -> None:
        """Delete the lease and stop the background thread.

        Only a clean close has a ``reason``. Any other waits just briefly.
        """
        clean = reason is not None
        if not self._is_running:
            return
        self._is_running = False
        if self._optimizers is not None:
            self._optimizers.skipped_steps.stop()
        self._optimizers = None
        rates = self._rates
        self._rates = None
        try:
            if rates is not None and not self._is_paused:
                rates.note_end()
                wait(self._marks, BLOCKED_SECONDS)
            max_wait = self._node.limited(LEAVE_SECONDS) if clean else ABANDON_SECONDS
            if not clean and cause.reason == "failed" and self._has_joined:
                max_wait += FAILURE_SECONDS
            self._sign_off(cause, max_wait, finish=clean)
        except (KeyboardInterrupt, SystemExit):  # a signal ends the wait; delete the lease anyway
            self._sign_off(cause, ABANDON_SECONDS, finish=False)
            raise
        finally:
            try:
                self._say_goodbye(reason, at_exit=at_exit)
            finally:
                self._release()

    def _say_goodbye(self, reason: StopReason | None, *, at_exit: bool) -> None:
        """Emit the last events. A callback that hangs must not keep the program from ending."""

        def emit() -> None:
            last = list[Event]()
            while self.shared_state.events:
                last.append(self.shared_state.events.popleft())
            if self._has_joined:
                has_failed = self._failure is not None
                last.append(closed(self._node, self._speeds, reason, has_failed=has_failed))
            self._emit.unless_blocked(*last)

        if not at_exit:
            emit()
            return
        with suppress(TimeoutError):
            self.thread.call(inline(emit), ABANDON_SECONDS)

    def _sign_off(self, cause: Cause, max_wait: float, *, finish: bool) -> None:
        with suppress(TimeoutError):  # the store or a callback hangs; the lease will run out
            # If joining has failed, the session raises that error, and reports no other.
            if self._is_paused:  # it has no lease, and its run may be gone
                leaving = self._connection.abandon()
            elif self._has_joined:
                leaving = self._departure_writer.leave(cause, max_wait=max_wait, finish=finish)
            else:
                leaving = self._connection.leave(max_wait=max_wait, finish=finish)
            self.thread.call(leaving, max_wait + BLOCKED_SECONDS)

    def _release(self) -> None:
        """Free the payloads now, because the session object outlives its ``with`` block."""
        self.thread.stop(BLOCKED_SECONDS)
        self._while_alive.close()
        if self._has_joined:
            self.syncer.release()
        self.shared_state.release()
        if not self._has_joined:
            self.shared_state.anchors.clear()
        elif self.thread.was_made_here():
            self.learner.release()
        else:  # the training thread may be in a step
            self.shared_state.fail(SessionClosed(CLOSED))
        self._pool.trim()
