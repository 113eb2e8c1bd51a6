"""``Lifecycle``: takes a session through its states, from joining the run to leaving it.

``session/states.py`` has the table of these states.
"""

import gc
import sys
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple, NoReturn

from gradientmail.algorithm.auto import OptimizerFacts
from gradientmail.algorithm.diloco import DiLoCo
from gradientmail.errors import (
    LearnerReplaced,
    MailboxRefused,
    MissingExtra,
    RunConfigMismatch,
    RunLost,
    SchemaMismatch,
    SessionClosed,
    TrainingIncomplete,
)
from gradientmail.events import LoopCaution
from gradientmail.events.process import subscribe, unsubscribe
from gradientmail.events.reporting import in_words, inform
from gradientmail.features.admission.admission import Statement
from gradientmail.features.departures.causes import (
    SIGNAL_STATUS,
    STOPPED_STATUS,
    Cause,
    is_effect_of_signal,
)
from gradientmail.features.job.stop_reasons import StopReason
from gradientmail.session import exit_status, launch
from gradientmail.session.cell_watch import CellWatch
from gradientmail.session.exit_hook import ExitHook
from gradientmail.session.job.checks import check_plan
from gradientmail.session.job.job_worker import JoinResult, check_statement
from gradientmail.session.job.plan import JobPlan
from gradientmail.session.job.progress import JobProgress
from gradientmail.session.lookup import run_id_in
from gradientmail.session.main_worker import MainWorker
from gradientmail.session.nan_recovery import on_nan
from gradientmail.session.rank_workers import FollowerWorker, LeaderWorker
from gradientmail.session.ranks.process_group import connect, has_ranks
from gradientmail.session.run_rates import RunRates
from gradientmail.session.states import CLOSED, REFUSALS, SessionState
from gradientmail.session.worker import SessionArguments, Worker
from gradientmail.utils import child_processes, launch_folder, open_sessions, stop_signals
from gradientmail.utils.cells import is_in_cell
from gradientmail.utils.loop_thread import is_background_thread
from gradientmail.utils.open_sessions import OpenSession
from gradientmail.utils.tracebacks import PlainRefusals

LASTING = (
    RunConfigMismatch,
    SchemaMismatch,
    MailboxRefused,
    MissingExtra,
    RunLost,
    LearnerReplaced,
)
"""After these errors, ``gradientmail run`` does not start its command again."""


class Driver(NamedTuple):
    """What a training loop or a trainer's callback tells a session before that joins."""

    plan: JobPlan | None = None
    """The plan of a run that this session creates."""
    optimizers: Sequence[object] = ()
    optimizer_facts: OptimizerFacts | None = None
    """Set by a driver that applies ``momentum_power``."""
    reset_state: Callable[[], None] | None = None
    """After a NaN, resets what the driver keeps besides the model and the ``optimizers``."""
    group: object = None
    """The process group to use unless the user has passed one."""
    statement: Statement = Statement()


class Lifecycle:
    """Owns a session's state and its ``Worker``. It joins the run, and leaves it in every way."""

    _is_finalizing = staticmethod(sys.is_finalizing)  # by then, a module's globals may be None

    def __init__(
        self,
        arguments: SessionArguments,
        group: object,
        signals: frozenset[int],
        *,
        at_exit: Callable[[BaseException | None], None],
        close_loop: Callable[[], None],
        allow_unfinished: bool = False,
        adds_signals: bool = False,
    ) -> None:
        """Do not join yet.

        ``at_exit`` gets the error that ends the program, if the session is open by then.
        ``close_loop`` is called once the script may no longer use the session.
        With ``allow_unfinished``, the session never sets the exit status for an unfinished job.
        With ``adds_signals``, it also stops on SIGTERM under ``gradientmail run``, and then exits.
        """
        self.state = SessionState.UNJOINED
        self.step: Callable[[int], None] = partial(_refuse, SessionState.CLOSED)
        """Counts a step of an open session, and raises in any other state."""
        self.has_block = False
        """Whether the script uses the session in a ``with`` block."""
        self.holds_commit = False
        """Whether the session has closed with the run's last commit in the model."""
        self.rates = RunRates()
        self.model = arguments.model
        """Held until the end, so that no other object gets its id."""
        self._arguments: SessionArguments | None = arguments
        self._group = group
        self._signals = signals
        self._adds_signals = adds_signals
        self.added_signals = frozenset[int]()
        """The signals that it catches without the script's knowledge."""
        self._at_exit = at_exit
        self._close_loop = close_loop
        self._allow_unfinished = allow_unfinished
        self.has_left_unfinished = False
        self._run_id: str | None = None
        """The run whose job decides the exit status: one that has a length, on its main rank."""
        self._worker: Worker | None = None
        self._join_result: JoinResult | None = None
        self._entry: OpenSession | None = None
        self._exit_hook: ExitHook | None = None
        self._cells: CellWatch | None = None
        self._failure: TrainingIncomplete | None = None
        """The error of a failed job, until it is raised. The script may first save its model."""

    @property
    def worker(self) -> Worker:
        """The node's worker. Raises ``SessionClosed`` if the session has ended without joining."""
        if self._worker is None:
            raise SessionClosed(CLOSED)
        self._resume()
        return self._worker

    def _resume(self) -> None:
        """Any use of the session ends a pause, since it may wait for the store."""
        if self._cells is not None:
            self._cells.resume()

    @property
    def join_result(self) -> JoinResult:
        """What joining has returned. Raises ``SessionClosed`` if it has not."""
        if self._join_result is None:
            raise SessionClosed(CLOSED)
        return self._join_result

    @property
    def algorithm(self) -> DiLoCo:
        """The run's options."""
        return self.join_result.algorithm

    @property
    def may_join(self) -> bool:
        """Whether the session has neither begun to join, nor ended."""
        return self._arguments is not None

    @property
    def has_joined(self) -> bool:
        """Whether joining has succeeded. The session may have closed since."""
        return self._join_result is not None

    @property
    def is_ended_by_loop(self) -> bool:
        """Whether the loop has closed the session, so that its body may still use it."""
        return self.state is SessionState.ENDED_BY_LOOP

    def check_open(self) -> None:
        """Raise ``SessionClosed`` if the session has ended."""
        if self.state in REFUSALS:
            raise SessionClosed(REFUSALS[self.state])
        self._resume()

    def enter_block(self) -> None:
        """Note the start of a ``with`` block."""
        self.check_open()
        self.has_block = True

    # Joining

    def defer(self) -> None:
        """Prepare for joining later. A loader's workers may start before then."""
        child_processes.shield(self, self._signals | self._signals_to_add())

    def _signals_to_add(self) -> frozenset[int]:
        return launch.added_signals(self._signals) if self._adds_signals else frozenset()

    def may_have_run(self) -> bool:
        """Whether the mailbox holds a run. Ranks cannot agree on that before they have joined."""
        return self._arguments is None or has_ranks() or bool(run_id_in(self._arguments.mailbox))

    @PlainRefusals()
    def join(self, driver: Driver) -> None:
        """Create the run, or load its newest commits into the model."""
        arguments = self._arguments
        self._arguments = None
        if arguments is None:
            raise SessionClosed(CLOSED)
        try:
            exit_status.exit_before_other_run(partial(run_id_in, arguments.mailbox))
            launch.note_joining()
            open_sessions.end_interrupted()
            subscribe(self, arguments.callbacks)
            worker = _worker_for(_with_driver(arguments, driver), self._group or driver.group)
            self._group = None
            self._worker = worker
            self._join_result = worker.join()
            self.state = self.state.changed_to(SessionState.OPEN)
            self.step = worker.step
            self._register(arguments.mailbox)
            self.added_signals = self._signals_to_add()
            stop_signals.listen(worker.note_stop_signal, self._signals | self.added_signals)
            stop_signals.before_hangup(worker.note_stop_signal, worker.hang_up)
        except BaseException as error:  # also Ctrl-C: the caller gets no session to close
            self.end(error)
            raise

    def begin_job(self, plan: JobPlan, statement: Statement | None = None) -> JobProgress:
        """Return the job's progress. Pass its ``statement`` if the node has joined without it."""
        try:
            if statement is not None:
                check_statement(self.worker, statement)
            progress = JobProgress(self.worker, self.join_result, plan)
            check_plan(progress)
        except BaseException as error:
            self.end(error)
            raise
        return progress

    def _register(self, address: object) -> None:
        worker = self.worker
        self._entry = OpenSession(
            identity=worker.identity,
            learner_id=self.join_result.learner_id,
            address=address,
            store=worker.store,
            peers=worker.data_services.peers,
            broadcast=worker.broadcast,
            poll_interval=self.join_result.poll_interval,
            is_stopping=lambda: self.state in REFUSALS or worker.run_state.stopping,
            give_way=lambda: self.end(
                SessionClosed(REFUSALS[SessionState.REPLACED]), SessionState.REPLACED
            ),
            end_if_interrupted=self._end_if_interrupted,
            check_lease=worker.check_lease,
            disown=lambda: self._refuse_from_now(SessionState.FORKED),
        )
        self._exit_hook = ExitHook(self._end_at_exit)
        open_sessions.opened(self._entry)
        if type(worker) is MainWorker and is_in_cell():  # ranks could not pause together
            self._cells = CellWatch(worker)
            self.step = lambda samples: worker.step(samples)  # noqa: PLW0108 - reading it resumes
        # Only the main rank fails: a launcher kills the others as soon as one has, even in a save.
        if isinstance(worker, MainWorker) and self.algorithm.total_samples is not None:
            self._run_id = worker.syncer.exchange.run_id
            exit_status.forget(self._run_id)

    # Leaving

    def _end_if_interrupted(self) -> None:
        if self._cells is not None and self._cells.is_interrupted:
            self.end(KeyboardInterrupt())

    def leave(self, state: SessionState, reason: StopReason, cause: Cause | None = None) -> None:
        """Finish the node's rounds, and leave the run. A failed job raises in ``raise_failure``."""
        try:
            self._refuse_from_now(state)
            self.holds_commit, self._failure = self.worker.close(reason, cause)
        except BaseException as error:
            self.end(error)
            self.exit_if_preempted(error)
            raise
        self.end(None)
        if self._is_terminated and self._failure is None:
            launch.exit_unless_expected(self.worker.run_state.signal, self._signals)

    def note_weights(self, *, are_commit: bool) -> None:
        """After leaving, record whether the model has the run's last commit."""
        self.holds_commit = are_commit

    @property
    def _is_terminated(self) -> bool:
        if not self.added_signals:
            return False
        run_state = self.worker.run_state
        return run_state.signal in self.added_signals and not run_state.is_finished

    def exit_if_terminated(self) -> None:
        """Between two steps, leave and exit after a signal that the script does not expect."""
        is_due = self._is_terminated and self.state is SessionState.OPEN
        if is_due and threading.current_thread() is threading.main_thread():
            self.leave(SessionState.CLOSED, StopReason.PROGRAM)

    def raise_failure(self) -> None:
        """If the job has failed, raise its error, but only once."""
        failure = self._failure
        if failure is not None:
            self._failure = None
            self.end(None)
            raise failure

    def abandon(self, error: BaseException | None) -> None:
        """Like ``end``, for a caller that may be on any thread, or in a forked child."""
        if self._is_finalizing() or self.state is SessionState.FORKED:
            return  # Python closes a suspended generator after the exit hooks
        if is_background_thread():  # the garbage collector closes a generator on any thread
            threading.Thread(target=self.end, args=(error,), daemon=True).start()
        else:
            self.end(error)

    def end(
        self,
        error: BaseException | None,
        state: SessionState = SessionState.CLOSED,
        *,
        unclosed: Cause | None = None,
    ) -> None:
        """Leave at once, unless the worker has left already."""
        self._refuse_from_now(state)
        if isinstance(error or self._failure, LASTING):
            launch_folder.note("final")
        was_open = self._entry is not None
        open_sessions.closed(self._entry)
        if self._cells is not None:
            self._cells.stop()
            self._cells = None
        unsubscribe(self)
        child_processes.release(self)
        if error is not None and not isinstance(error, SystemExit | GeneratorExit):
            self._failure = None  # the script has an error to deal with
        if self._exit_hook is not None and self._failure is None:
            self._exit_hook.cancel()
        self._entry = None
        self.model = None  # the session outlives its block
        self._arguments = None
        self._group = None
        if error is not None or not self.is_ended_by_loop:
            self._close_loop()
        if self._worker is None:
            return
        try:
            self._worker.abort(error, unclosed=unclosed)
        finally:
            stop_signals.forget(self._worker.note_stop_signal)
        if was_open and self._run_id is not None:
            self._note_interruption()

    def _note_interruption(self) -> None:
        run_state = self.worker.run_state
        if run_state.stop_reason is StopReason.STOPPED:
            self.leave_unfinished(STOPPED_STATUS)
        elif run_state.stop_reason is StopReason.SIGNAL:
            self.leave_unfinished(SIGNAL_STATUS + (run_state.signal or 0))

    def leave_unfinished(self, status: int) -> None:
        """Let the process exit with ``status`` when the script ends, if the job is unfinished.

        Call it after leaving. An error of the job or of the script has its own status instead.
        """
        if self._run_id is None or self._failure is not None or self.worker.run_state.is_finished:
            return
        self.has_left_unfinished = True
        if not (self._allow_unfinished or exit_status.of_run(self._run_id)):
            exit_status.expect(self._run_id, status)
            launch_folder.note("stopped" if status == STOPPED_STATUS else "final")
            inform(f"the job is unfinished, so this process will exit with status {status}")

    def exit_if_preempted(self, error: BaseException | None) -> None:
        """If ``error`` has followed a stop signal, exit with that signal's status instead."""
        if error is None or not (self.has_joined and is_effect_of_signal(error)):
            return
        if stop_signal := self.worker.run_state.signal:
            said = in_words(error).rstrip(". ")
            detail = f"the script has failed after a stop signal, with {said}"
            advice = "It exits with the signal's status, and its last steps are not merged"
            self.worker.emit(LoopCaution(subject="signal", detail=detail, advice=advice))
            raise SystemExit(SIGNAL_STATUS + stop_signal) from error

    def _end_at_exit(self, error: BaseException | None) -> None:
        """Do what a ``with`` block would have done. ``error`` is what ends the program, if any."""
        if self.state is SessionState.OPEN:
            self._at_exit(error)
            gc.collect()  # free the buffers of cancelled calls while their classes exist
            self.exit_if_preempted(error)
        self.raise_failure()
        if self._run_id is not None:  # Python does not run a hook that is added during its exit
            exit_status.apply(self._run_id, error)

    def _refuse_from_now(self, state: SessionState) -> None:
        self.state = self.state.changed_to(state)
        self.step = partial(_refuse, self.state)


def _with_driver(arguments: SessionArguments, driver: Driver) -> SessionArguments:
    counting = arguments.counting
    if driver.plan is not None:
        counting = driver.plan.counting(arguments.algorithm)
    counting = replace(counting, optimizer=driver.optimizer_facts)
    binding = arguments.binding._replace(optimizers=tuple(driver.optimizers))
    arguments = replace(arguments, counting=counting, binding=binding, statement=driver.statement)
    if driver.reset_state is None or not arguments.options["recover_from_nan"]:
        return arguments
    callbacks = (on_nan(driver.reset_state), *arguments.callbacks)
    return replace(arguments, callbacks=callbacks)


def _worker_for(arguments: SessionArguments, group: object) -> Worker:
    leader, follower = connect(arguments.model, group, arguments.binding, arguments.callbacks)
    if leader is not None:
        return LeaderWorker(arguments, leader)
    return MainWorker(arguments) if follower is None else FollowerWorker(arguments, follower)


def _refuse(state: SessionState, _samples: int) -> NoReturn:
    raise SessionClosed(REFUSALS[state])
