"""What the transformers and Lightning callbacks share: joining, counting, checkpoints, leaving."""

import math
import signal
import sys
import threading
import weakref
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from multiprocessing import parent_process
from multiprocessing.util import Finalize
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn

from gradientmail.errors import TrainingIncomplete
from gradientmail.events import CheckpointCaution, Event, JobCaution, NothingShared, RunUnfinished
from gradientmail.events.metrics import ROUND, metrics_of
from gradientmail.events.reporting import EventEmitter, claim_log_line, inform
from gradientmail.events.spelling import as_user_writes
from gradientmail.features.admission.admission import Statement
from gradientmail.features.admission.comparison import ROUNDING
from gradientmail.features.admission.jobs import Job, Settings
from gradientmail.features.departures.causes import SIGNAL_STATUS, UNFINISHED_STATUS
from gradientmail.features.job.stop_reasons import StopReason
from gradientmail.features.sharding.fingerprint import fingerprints_of
from gradientmail.features.sharding.loader_shard import LoaderShard
from gradientmail.integrations.common.advice import Advice
from gradientmail.integrations.common.callers import is_handling_signal
from gradientmail.integrations.common.counting import counter_for
from gradientmail.integrations.common.options import CallbackOptions, as_fine_tuning
from gradientmail.integrations.common.origin import CheckpointOrigin
from gradientmail.integrations.common.own_limit import fail_at_own_limit, tell_of_rest
from gradientmail.integrations.common.planned_session import PlannedSession, statement_of
from gradientmail.integrations.common.run_position import RunPosition
from gradientmail.integrations.common.trainer_reports import pass_evaluation, show_progress
from gradientmail.integrations.common.weights import WeightSample
from gradientmail.session.job.checks import warn_if_short
from gradientmail.session.job.plan import JobPlan
from gradientmail.session.job.progress import JobProgress
from gradientmail.session.lookup import run_id_in
from gradientmail.session.loop.rates import facts_of, scale_rates
from gradientmail.session.session import Session, worker_of
from gradientmail.utils import child_processes, stop_signals

_joined = threading.local()
"""``last`` is a weak reference to the ``TrainerSession`` that joined last on this thread."""
_models = weakref.WeakKeyDictionary[nn.Module, bool]()
"""The models that this process has trained, and whether their last ``fit`` ended a stage."""
_interrupted = weakref.WeakKeyDictionary[nn.Module, tuple[object, dict[str, Any]]]()
"""For each model interrupted by Ctrl-C: its mailbox and node name, and its session's state."""


class TrainerPlan(NamedTuple):
    """The steps and batch sizes that a trainer would use on one machine."""

    steps: float
    """The optimizer's steps; −1 or infinity if they are unknown."""
    batch_size: int
    """The examples in a batch of one rank."""
    accumulation: int
    done: int = 0
    """The steps in the checkpoint that it resumes from."""
    epochs: float = 1
    """The passes over the data. A stream may have none, or more than it has steps."""
    best: tuple[str, str] | None = None
    """The metric by which it chooses its best checkpoint, and "min" or "max"."""


class TrainerSession:
    """Manages the ``Session`` of one ``fit`` or ``train`` call of a PyTorch trainer.

    It joins the run, counts batches and steps, saves and restores the session's state, and leaves.
    All ranks of the trainer make the same calls.
    """

    def __init__(
        self,
        arguments: CallbackOptions,
        model: nn.Module,
        plan: TrainerPlan,
        *,
        ranks: int,
        sharing: int = 1,
        optimizers: Iterable[Any] = (),
        job: Job | None = None,
        loaders: Sequence[object] = (),
        early_stopping: Settings | None = None,
        is_fine_tuning: bool = False,
    ) -> None:
        """Join the run. If the trainer has several ``ranks``, they are one node.

        Each batch goes to ``sharing`` consecutive ranks, of which the first counts it.
        The caller must pass each of the ``optimizers`` to ``scale_rates`` too.
        ``job`` has the trainer's settings and epochs, and ``loaders`` its data for the whole job.
        ``is_fine_tuning`` says that the trainer's method is fine-tuning, whatever the weights.
        """
        rank = dist.get_rank() if ranks > 1 else 0
        self.arguments = arguments
        self._options = as_fine_tuning(arguments.session) if is_fine_tuning else arguments.session
        self._plan = plan
        self._ranks = ranks
        self._is_first = rank == 0
        self._readers = ranks // sharing
        """The number of ranks that get different batches."""
        self._is_reader = rank % sharing == 0
        """Whether this rank counts its batches: of those that share them, only the first does."""
        self._model: nn.Module | None = model
        self._metrics: dict[str, float] = {}
        self._samples: int | Tensor = 0
        self._step_samples = 0
        """The approximate samples of all ranks in the last step; 0 before the first."""
        self._own_steps = 0
        self._own_samples = 0
        """The samples of this rank since it joined."""
        self._gathered_at: float | None = None
        """The session's progress when the ranks last added up their samples."""
        self._commit: WeightSample | None = None
        """A sample of the model's weights right after ``close``."""
        self.is_unfinished = False
        """Whether the closed session has left a job that still needs training."""
        self.closed_at: int | None = None
        """The round of the last commit that ``close`` loaded."""
        self.found_ended = False
        """After ``close``, whether the job had ended before this node joined."""
        self.repeats_early_stop = False
        """Whether the first step has found that early stopping ended this job before."""
        self._has_told_of_rest = False
        """Whether the session has already warned that the run is unfinished."""
        self.is_completed = False
        """Whether this is a stage (``is_stage``) that finished its steps before the run ended."""
        self.last_progress = 0.0
        """The run's progress when the session closed."""
        self.shows_progress = False
        """Whether to print the run's progress periodically."""
        self.stop_signal: int | None = None
        """The ``stop_on`` signal that ends training. It is the same on all ranks."""
        self.is_stopped = False
        """Whether ``gradientmail stop`` has ended the training. It is the same on all ranks."""
        self.failure: TrainingIncomplete | None = None
        """The error of a job that has failed. The callback raises it once the trainer has saved."""
        self._optimizers = list(optimizers)

        step_samples = plan.batch_size * plan.accumulation * self._readers
        epochs = math.ceil(plan.epochs) if 0 < plan.epochs <= plan.steps < math.inf else 1
        job_plan = JobPlan(
            count=arguments.unit,
            steps=plan.steps,
            step_samples=step_samples,
            done=plan.done,
            epochs=epochs,
            best=plan.best,
        )
        self._early_stop = Statement(
            early_stopping=early_stopping or {},
            data_name=arguments.deal if isinstance(arguments.deal, str) else "",
        )
        statement = None
        if job is not None and not has_ended_stage(model):
            job = replace(job, batching=(plan.batch_size, plan.accumulation, self._readers))
            statement = statement_of(
                job, job_plan, partial(fingerprints_of, loaders, arguments.deal)
            )
            if arguments.resume:
                statement = replace(self._early_stop, describe=statement.describe)
        self._end_predecessor()
        with arguments.joining():
            session = PlannedSession(
                model,
                arguments.mailbox,
                self._session_options(rank),
                job_plan,
                optimizers=self._optimizers,
                optimizer_facts=facts_of(self._optimizers),
                statement=statement,
            )
        self.session: PlannedSession | None = session
        """The open session; None after training."""
        self._evaluated: PlannedSession | None = session
        """The session that receives evaluation results, the last of them after ``close``."""
        self._joined = session
        self.run_position = RunPosition(session.job)
        self.joined_at = session.rounds_seen
        self._length = session.job.length
        self._unit = session.job.count
        self.position: JobProgress | None = session.job if session.job.total_samples else None
        """The run's position in the trainer's plan; None if the run has no length."""
        built_in = "auto" if self._unit == "auto" else "samples"
        self._counter = counter_for(arguments.count if callable(arguments.count) else built_in)
        self._advice = Advice(session) if rank == 0 else None
        child_processes.release(arguments)  # the session has taken over
        _joined.last = weakref.ref(self)
        _models[model] = False
        if parent_process() is not None and threading.current_thread() is threading.main_thread():
            # A forked child runs no ``atexit``, nor Lightning's ``on_exception``.
            Finalize(self, _leave_at_exit, (weakref.ref(self),), exitpriority=0)

    def _session_options(self, rank: int) -> dict[str, Any]:
        callbacks = self._options["callbacks"]
        if rank == 0:
            callbacks = [partial(self._pass_on, EventEmitter(callbacks))]
        options = self._options | {"callbacks": (*callbacks, self._note)}
        if self._ranks > 1:
            options.setdefault("group", dist.group.WORLD)
        return options

    def emit(self, event: Event) -> None:
        """Send an event to the user's callbacks, also after leaving. Only the first rank does."""
        if self.session is not None:
            worker_of(self.session).emit(event)
        elif self._is_first:
            self.arguments.emit(event)

    def find_run(self) -> str | None:
        """Return the run's id. Only the first rank may call it."""
        store = None if self.session is None else worker_of(self.session).store
        return run_id_in(self.arguments.mailbox if store is None else store)

    @property
    def is_main(self) -> bool:
        """``Session.is_main``, also after leaving."""
        return self._joined.is_main

    @property
    def is_stage(self) -> bool:
        """Whether the trainer plans only a part of the run's length, judging by this rank."""
        step_samples = self._own_samples * self._readers / max(self._own_steps, 1)
        is_short = 0 < self._plan.steps * step_samples < (1 - ROUNDING) * self._length
        return is_short and not self.arguments.is_planned

    def whole_epochs(self, batches: int) -> int:
        """Return the job's epochs if it consists of whole passes over this many batches; else 0."""
        plan = self._plan
        job = None if self.session is None else self.session.job
        if job is None or not job.is_whole_job or job.first_share or not 0 < plan.epochs < math.inf:
            return 0
        epochs = round(plan.epochs)
        return epochs if plan.steps == epochs * math.ceil(batches / plan.accumulation) else 0

    def stamped(self, origin: CheckpointOrigin) -> CheckpointOrigin:
        """Return ``origin`` with the round that the model holds now."""
        held = self.closed_at if self.session is None else self.session.rounds_seen
        is_commit = self.closed_at is not None
        return replace(origin, round=held, is_commit=is_commit, is_completed=self.is_completed)

    def is_current(self, origin: CheckpointOrigin | None) -> bool:
        """Whether the run has had no commit since the checkpoint with this ``origin``."""
        session = self.session
        return session is not None and origin is not None and origin.round == session.rounds_seen

    @property
    def is_finished(self) -> bool:
        """Whether the open session's run is finished, or early stopping has ended this job."""
        if self.session is None:
            return False
        return self.session.job.worker.run_state.is_finished or self.repeats_early_stop

    def is_result(self, origin: CheckpointOrigin) -> bool:
        """Whether the run is finished, and the checkpoint of ``origin`` holds its last commit."""
        return self.is_finished and origin.is_commit and self.is_current(origin)

    def scale_rates(self, optimizer: Any, undo: ExitStack) -> None:
        """If the run has a ``rate_factor``, apply it to ``optimizer`` until ``undo`` closes."""
        session = self.session
        if session is not None and session.algorithm.rate_factor is not None:
            scale_rates(
                optimizer, lambda: session.rate_factor, undo, lambda: session.momentum_power
            )

    def _end_predecessor(self) -> None:
        """End a session that an interrupted trainer left open with this mailbox and node name.

        The new session would replace it anyway, and the old one would log that as an error.
        """
        last: TrainerSession | None = getattr(_joined, "last", lambda: None)()
        if last is not None and last.arguments.place == self.arguments.place:
            last.abandon()

    def restore(self, state: Mapping[str, Any]) -> None:
        """Load a saved state. If it is unusable, warn and keep the run's weights."""
        try:
            if self.session is not None:
                self.session.load_state_dict(state)
        except ValueError as error:
            detail = f"the checkpoint's session state cannot be used ({error})"
            advice = "Training continues from the run's parameters"
            self.emit(CheckpointCaution(subject="session state", detail=detail, advice=advice))

    def restore_interrupted(self, *, has_choice: bool) -> bool:
        """Restore the unpublished steps of a ``fit`` that Ctrl-C interrupted; False if none.

        They are dropped if the script has chosen a checkpoint (``has_choice``).
        """
        if self._model is None or self._model not in _interrupted:
            return False
        place, state = _interrupted.pop(self._model)
        if has_choice or not self.arguments.resume or place != self.arguments.place:
            return False
        inform("continuing from the interrupted training; resume=False drops its unpublished steps")
        self.restore(state)
        return True

    def state(self) -> dict[str, Any]:
        """The state for a checkpoint. It is empty except on rank 0 of an open session.

        It is also empty if several ranks save in a signal handler, as Lightning does on Slurm. The
        signal reaches each rank at another point, so they cannot call the session together.
        """
        if self.session is None or (self._ranks > 1 and is_handling_signal()):
            return {}
        return self.session.state_dict()

    def count(self, batch: object, loader_shard: LoaderShard | None = None) -> None:
        """Add a micro-batch to the next step. The sum stays on the batch's device until then."""
        if self._unit == "trainer":  # on every rank, so that all know the node's count
            self._samples += self._plan.batch_size
        elif self._is_reader:
            self._samples = self._samples + self._counter(batch)
        if self._advice is not None:
            self._advice.see_batch(batch, loader_shard)

    def see_rate(self, rate: float) -> None:
        """Record the learning rate of a schedule that started at 0 and ignores the run."""
        if self._advice is not None:
            self._advice.see_rate(rate, self._plan.steps * self._step_samples)

    def step(self, loss: object) -> None:
        """End an optimizer step over the batches counted since the last one."""
        counted = self._samples
        self._samples = 0
        session = self.session
        if session is None or self._skips_step(session):
            return
        # Count a step even if its batches had no labels. It still moves the parameters, and all
        # ranks must count the same steps. In a plan, an epoch's last step counts as a full one.
        least = self._plan.batch_size * self._plan.accumulation if self._unit == "trainer" else 1
        samples = max(int(counted), least)
        session.step(samples=session.job.convert(samples if self._is_reader else 0), loss=loss)
        self._own_steps += 1
        self._own_samples += samples
        self._step_samples = samples * self._readers
        self._update_position(session)
        if self._own_steps == 1 and self._advice is not None and not self.arguments.is_planned:
            warn_if_short(session.job, self._step_samples, self._unit_of(counted))
        self.stop_signal = self.stop_signal or session.stop_signal

    def _skips_step(self, session: PlannedSession) -> bool:
        """Whether to discard the step, because early stopping has already ended this job."""
        if session.has_stopped_early and not self.repeats_early_stop:
            self.repeats_early_stop = True
            self.emit(
                JobCaution(
                    subject="early stop",
                    detail="early stopping has already ended this job, so this node only loads the "
                    "run's model",
                    advice="To train further, raise the patience; "
                    + as_user_writes("resume=False also continues, with a new optimizer"),
                )
            )
        return self.repeats_early_stop

    def _update_position(self, session: Session) -> None:
        if self.position is None or self._ranks == 1 or self._unit == "trainer":
            samples = self._own_samples * self._readers
        elif session.progress != self._gathered_at:  # ``step`` has just synchronized the ranks
            self._gathered_at = session.progress
            group = self._options.get("group")
            counts = [0] * dist.get_world_size(group)
            dist.all_gather_object(counts, self._own_samples if self._is_reader else 0, group)
            samples = sum(counts)
        else:
            return
        if self.position is not None:
            self.position.update(self._own_steps, samples)
        self.run_position.count(self._own_steps, samples)

    def _unit_of(self, counted: int | Tensor) -> str:
        """Name what the counter has counted, for a message."""
        if callable(self.arguments.count):
            return "the results of count="
        return "tokens" if isinstance(counted, Tensor) else "samples"

    def check_evaluated_weights(self) -> None:
        """Record whether the model holds the last commit. Call at an evaluation's first batch."""
        if self._evaluated is not None and self._commit is not None:
            self._evaluated.note_weights(are_commit=self._commit.is_unchanged())

    def log_evaluation(self, metrics: Mapping[str, Any]) -> None:
        """Store an evaluation's results in the run, unless ``abandon`` was called."""
        pass_evaluation(self._evaluated, metrics, self._plan.best[0] if self._plan.best else "")

    @property
    def awaits_signal(self) -> bool:
        """Whether ``check_signal`` may still find a ``stop_on`` signal."""
        return bool(self.session and self._options.get("stop_on") and not self.stop_signal)

    def check_signal(self, device: torch.device) -> None:
        """Update ``stop_signal`` on all ranks between steps, with an all-reduce of its own."""
        if not self.awaits_signal:
            return
        own = stop_signals.caught(self._options["stop_on"])
        self.stop_signal = self.maximum(own, device) or None
        if self.stop_signal and not own:
            signal.raise_signal(self.stop_signal)  # so that this rank's session stops too

    def maximum(self, value: int, device: torch.device) -> int:
        """Return the maximum of ``value`` over all ranks. A collective call."""
        if self._ranks == 1:
            return value
        largest = torch.tensor(value, device=device)
        dist.all_reduce(largest, dist.ReduceOp.MAX)
        return int(largest)

    @property
    def stopping(self) -> bool:
        """Whether the run's end, an earlier early stop or a signal ends the training."""
        return self.session is not None and (self.session.stopping or self.repeats_early_stop)

    def close(
        self, *, stopped_early: bool, has_converged: bool, is_out_of_time: bool = False
    ) -> None:
        """Leave the run, with the newest commit in the model.

        A trainer has ``stopped_early`` if a callback has asked it to end before its limit. It
        ``has_converged`` if the criterion of its early stopping is met.
        It ``is_out_of_time`` if that callback is its own time limit.
        """
        session = self.session
        if session is None or self._model is None:
            return
        self.session = None
        self.found_ended = session.found_ended
        stopped_early |= self.repeats_early_stop
        is_at_own_limit = not (stopped_early or session.stopping)
        self.failure = session.finish(is_early=stopped_early)
        self.stop_signal = session.stop_signal
        self.is_stopped = worker_of(session).run_state.stop_reason is StopReason.STOPPED
        self._metrics[ROUND] = session.rounds_seen
        self.last_progress = session.progress or 0.0
        self.run_position.update()
        if session.holds_commit:
            self._commit = WeightSample(self._model)
            self.closed_at = session.rounds_seen
        self.is_unfinished = self.failure is not None
        if self.failure is not None:
            return
        has_converged = has_converged and stopped_early and not session.stopping
        if has_converged and self._own_steps and self._length:
            worker_of(session).record_early_stop(self._early_stop)
        self.is_completed = is_at_own_limit and self.is_stage and not session.stopping
        ends_stage = stopped_early or not self.arguments.is_planned
        _models[self._model] = ends_stage and not session.stopping
        if is_at_own_limit and not self._has_told_of_rest:
            tell_of_rest(session)
        if is_at_own_limit:
            fail_at_own_limit(session)
        elif is_out_of_time and not has_converged:
            session.leave_unfinished(UNFINISHED_STATUS)
        self.is_unfinished = session.has_left_unfinished

    def abandon_without_steps(self) -> None:
        """Leave at once, since a checkpoint has left the trainer no steps to make."""
        if (session := self.session) is not None:
            tell_of_rest(session)
            self.abandon()
            session.leave_unfinished(UNFINISHED_STATUS)

    def abandon_after_sigterm(self) -> None:
        """Leave at once, since the trainer's own handler for SIGTERM ends the training."""
        if (session := self.session) is not None:
            self.abandon()
            session.leave_unfinished(SIGNAL_STATUS + signal.SIGTERM)

    def keep_steps(self) -> None:
        """After Ctrl-C, keep the steps that are not merged yet, for ``restore_interrupted``."""
        if self.session is not None:
            self.arguments.note_interrupt()
        if self.arguments.resume and self._ranks == 1 and self.session and self._model is not None:
            with suppress(Exception, KeyboardInterrupt):  # the node must still be able to leave
                _interrupted[self._model] = self.arguments.place, self.session.state_dict()

    def abandon(self, error: BaseException | None = None) -> None:
        """Leave the run at once; the model stays as it is. The other ranks report ``error``."""
        session = self.session
        if isinstance(error, KeyboardInterrupt):
            self.keep_steps()
        self.session = None
        self.position = None
        self._evaluated = None
        self._model = None
        self._commit = None
        self._optimizers.clear()
        if session is not None:
            session.abandon(error if isinstance(error, Exception) else None)

    def metrics(self) -> dict[str, float]:
        """The round that the model holds, and the newest value of every other metric."""
        metrics = self._metrics.copy()
        if self.session is not None:
            metrics[ROUND] = self.session.rounds_seen
        return metrics

    def _pass_on(self, emit: EventEmitter, event: Event) -> None:
        """Forward an event to the user's callbacks, unless an early stop explains it."""
        if self.repeats_early_stop and isinstance(event, NothingShared):
            claim_log_line(event)
        else:
            emit(event)

    def _note(self, event: Event) -> None:
        self._metrics.update(metrics_of(event))
        self._has_told_of_rest |= isinstance(event, RunUnfinished)
        if self.shows_progress:
            show_progress(event)


def was_trained(model: nn.Module) -> bool:
    """Whether an earlier ``fit`` call of this process has trained ``model`` in a run."""
    return model in _models


def has_ended_stage(model: nn.Module) -> bool:
    """Whether the next ``fit`` of ``model`` is a new training stage rather than a restart.

    It is if the last call stopped early, or made all its steps without planning the whole run.
    """
    return _models.get(model, False)


def _leave_at_exit(trainer_session: weakref.ref[TrainerSession]) -> None:
    if (alive := trainer_session()) is not None:
        alive.abandon(sys.exception())
