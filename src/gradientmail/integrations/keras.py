"""A callback for Keras 3's ``fit``, on JAX, TensorFlow and PyTorch.

On JAX, each access to ``Callback.model`` takes milliseconds, because it copies all values back into
their variables. So the hooks avoid it for most batches.

Unless another callback prevents it, Keras calls ``on_train_batch_end`` asynchronously on other
threads, once the device has computed the loss. The session is used only on the thread that runs
``fit``. In that case the next hook on that thread counts the batch, and its loss is reported with a
later step.
"""

import inspect
import sys
import threading
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from gradientmail.algorithm.auto import OptimizerFacts
from gradientmail.errors import MissingExtra, TrainingIncomplete
from gradientmail.events import log_events
from gradientmail.events.reporting import checked
from gradientmail.integrations.common.options import launched
from gradientmail.integrations.common.trainer_reports import pass_evaluation, show_progress
from gradientmail.session.launch import Launch, exit_unless_expected, with_added_signals
from gradientmail.session.lookup import ledger_in

try:
    import keras
except ModuleNotFoundError as error:
    raise MissingExtra("keras", "keras") from error

from gradientmail.algorithm.merging.rate_factor import SQRT
from gradientmail.backend.keras import advance_averages, refuse_replicas
from gradientmail.events import JobCaution, LoopCaution
from gradientmail.features.sharding.loaders import checked_deal
from gradientmail.integrations.common import planned_session
from gradientmail.integrations.common.own_limit import fail_at_own_limit
from gradientmail.integrations.common.wrapping import Method, wrap
from gradientmail.integrations.keras_data import ShardedData
from gradientmail.integrations.keras_epochs import END_OF_EPOCH, KerasEpochs, follow_runs
from gradientmail.integrations.keras_files import keep_files_apart
from gradientmail.integrations.keras_job import job_of
from gradientmail.mailbox.base import Mailbox
from gradientmail.session.job.checks import warn_if_short
from gradientmail.session.job.job_worker import has_elder
from gradientmail.session.job.plan import JobPlan
from gradientmail.session.lateness import after_looking
from gradientmail.session.loop.cautions import refusal
from gradientmail.session.session import Session, worker_of
from gradientmail.utils.checks import count_of

__all__ = ["GradientMailCallback"]

COUNT_EVERY = 100
"""The sample count is read after an epoch's first and last batch, and at this interval between."""
RATE_EVERY = 1e-3
"""The learning rate is set whenever the run's progress has grown by this much."""
RATE_SETTERS = (keras.callbacks.LearningRateScheduler, keras.callbacks.ReduceLROnPlateau)
UNSHARDED = LoopCaution(
    subject="data",
    detail="fit reads its data in the same order in every process, so several nodes would all "
    "train on the same examples",
    advice="Write model.fit(callback.shard(x, y, batch_size=32), ...). If each node has data of "
    "its own, pass deal=False to GradientMailCallback",
)
OWN_SCHEDULE = LoopCaution(
    subject="scheduler",
    detail="the optimizer's schedule follows this node's steps, not the run's total_samples",
    advice="Give the optimizer a constant learning rate, and pass the schedule to "
    "GradientMailCallback as learning_rate=",
)


@dataclass(slots=True)
class _Epoch:
    """Running totals of one epoch. Between two readings, ``samples`` is an estimate."""

    number: int = -1
    is_last: bool = False
    begun: int = 0
    """The number of batches that will be done when the current training call returns."""
    batches: int = 0
    samples: int = 0
    batch_size: float = 0.0
    count_at: int = 1
    """The number of batches after which the samples are read next."""
    mean_losses: dict[int, float | None] = field(default_factory=dict)
    """Keras's running mean loss by batch count, until it is used. Other threads add to it."""
    loss: float = 0.0
    """The loss summed over the samples, up to the last mean that was used."""
    checksum: int | None = None
    """A hash of the last layer's weights at the end of the epoch."""


class _Reading(NamedTuple):
    """An epoch's batch and sample counts at one moment, kept until Keras logs that batch's loss."""

    epoch: _Epoch
    batches: int
    samples: int
    added: int
    """The number of samples since the previous reading."""


@dataclass(slots=True)
class _Fit:
    """The state of one ``fit`` call."""

    thread: int | None = None
    steps_per_execution: int = 1
    accumulation: int = 1
    steps: float = -1
    """The optimizer steps that this node would take alone; −1 if unknown."""
    steps_done: int = 0
    """The planned steps that lie before ``initial_epoch``."""
    session: planned_session.PlannedSession | None = None
    """The session that receives validation results, the last of them after ``close``."""
    step_samples: int = 0
    """The samples in a full step; 0 before the first batch."""
    averaged_samples: int = 0
    """The run's samples that the optimizer's moving average has been updated for."""
    has_joined: bool = False
    has_ended: bool = False
    """Whether this node has left because the run is over."""
    rate_at: float = 0.0
    """The progress at which the learning rate is set next."""
    rate: float = 0.0
    """The last value of ``learning_rate``."""
    scales_rate: bool = False
    factor: float = 1.0
    """The run's factor, by which the optimizer's rate exceeds ``rate``."""
    batches: int = 0
    """The batches that are counted, and not yet passed to the session."""
    samples: int = 0
    """The samples that are counted, and not yet passed to the session."""
    without_loss: deque[_Reading] = field(default_factory=deque)
    """The readings whose loss has not been passed to the session yet, oldest first."""
    commit_checksum: int | None = None
    """A hash of the last layer's weights, once the model holds the commit."""
    validated: list[int] = field(default_factory=lambda: [-1, -1])
    """The numbers of the epochs with a validation."""
    final_weights: list[Any] = field(default_factory=list)
    """The weights of a finished run, restored after the one step that each later epoch takes."""


class GradientMailCallback(keras.callbacks.Callback):
    """Makes ``model.fit`` train as one node of the run in ``mailbox``.

    It leaves the run after the last batch, so the last validation and checkpoint use the final
    merged model. Pass the training data through ``shard``, so that the nodes share it, and the
    epochs of ``fit`` are those of the run.

    Args:
        mailbox: a folder, ``s3://bucket/prefix``, or a store. Default: the address of
            ``gradientmail run``.
        total_samples: the length of a new run. With ``"trainer"``, the nodes split the steps that
            the creator's ``fit`` would make alone. Without ``shard`` or ``batch_size``, a node then
            joins after its first batch, which shows the size.
        learning_rate: a function from the run's progress, 0 to 1, to the optimizer's rate. The run
            must have ``total_samples``. Except in fine-tuning and with SGD, the rate is multiplied
            by ``Session.rate_factor``.
        batch_size: the samples in a batch. Default: what the model's loss metric counts. Pass it
            if you have your own ``train_step``.
        deal: as in ``Session.batches``. False states that each node has data of its own, which then
            need not go through ``shard``.
        manage_outputs: whether a ``CSVLogger`` or ``TensorBoard`` whose path another node has adds
            ``_node-NAME`` to it, and a ``ModelCheckpoint`` replaces its file by a rename.
        options: passed to ``Session``, such as ``config`` or ``learner_id``.

    """

    run_epochs: KerasEpochs | None = None
    """Set while ``fit`` trains on the result of ``shard``."""
    _manages_outputs = True
    _joined: Session | None = None
    """The session of the latest ``fit``, also once it has closed."""

    def __init__(
        self,
        mailbox: Mailbox | str | Path | None = None,
        *,
        total_samples: planned_session.TotalSamples = None,
        learning_rate: Callable[[float], Any] | None = None,
        batch_size: int | None = None,
        deal: bool | str = True,
        manage_outputs: bool = True,
        **options: Any,
    ) -> None:
        super().__init__()
        # A subclass's hook may touch the model, which is safe only while ``fit`` waits for it.
        self.async_safe = type(self).on_train_batch_end is GradientMailCallback.on_train_batch_end
        inspect.signature(Session).bind(None, mailbox, **options)  # refuses an unknown option
        launch = Launch.inherited()
        launch.choice("count", "samples")  # refuses --total-tokens
        self._mailbox, self._options = launched(mailbox, options, total_samples)
        self._options["restart"] = after_looking(self._mailbox, self._options.get("restart", False))
        self._learning_rate = learning_rate
        self._is_planned = total_samples == "trainer"
        self._batch_size = None if batch_size is None else count_of("batch_size", batch_size)
        self._deal = launch.choice("deal", checked_deal(deal), default=True)
        self._manages_outputs = launch.choice("manage_outputs", manage_outputs, default=True)
        self._data: ShardedData | None = None
        self.session: planned_session.PlannedSession | None = None
        """The open session; None before and after training."""
        self.stop_signal: int | None = None
        """The ``stop_on`` signal that ended the last ``fit`` call, if any."""
        self._failure: TrainingIncomplete | None = None
        self._state: Mapping[str, Any] = {}
        self._fit = _Fit()
        self._epoch = _Epoch()
        follow_runs()

    def __getstate__(self) -> dict[str, Any]:
        """Return the state for a copy, which has not joined."""
        return vars(self) | dict.fromkeys(["_joined"])

    def shard(
        self, x: Any, y: Any = None, sample_weight: Any = None, *, batch_size: int = 32
    ) -> keras.utils.PyDataset:
        """Return the training data for ``fit``, of which the nodes together read each batch once.

        Args:
            x: arrays, as in ``fit``, or batches: a ``PyDataset``, a list or a ``tf.data.Dataset``.
                Arrays are shuffled into batches once, and those are reshuffled in each epoch.
            y: the targets, if ``x`` are arrays.
            sample_weight: the weight of each example, if ``x`` are arrays.
            batch_size: the examples in a batch, if ``x`` are arrays.

        """
        arrays = tuple(each for each in (x, y, sample_weight) if each is not None)
        if y is None and sample_weight is not None:
            raise ValueError("sample_weight needs y")
        size = count_of("batch_size", batch_size)
        self._data = ShardedData(arrays, size, self._deal)
        return self._data

    @property
    def is_main(self) -> bool:
        """``Session.is_main``, during and after training. It is False before."""
        return self._joined is not None and self._joined.is_main

    def before_fit(self, model: Any, callbacks: list[Any], undo: ExitStack) -> None:
        """Check the ``callbacks`` of ``fit``, and control its files until ``undo`` closes."""
        setters = [each for each in callbacks if isinstance(each, RATE_SETTERS)]
        if setters and self._learning_rate is not None:
            raise ValueError(
                f"{type(setters[0]).__name__} and the learning_rate= of GradientMailCallback both "
                "set the optimizer's learning rate. Remove one of them"
            )
        if self._manages_outputs:
            keep_files_apart(model, callbacks, self._mailbox, self._options.get("learner_id"), undo)
        for name in ("save", "save_weights"):
            wrap(model, name, self._save_without_factor, undo)
        undo.callback(self._remove_factor)

    def state_dict(self) -> dict[str, Any]:
        """Return the session's state for a checkpoint; empty after the node has left the run."""
        return {} if self.session is None else self.session.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Let the next ``fit`` resume from a saved ``state_dict``."""
        self._state = state

    # Joining

    def on_train_begin(self, logs: Any = None) -> None:
        """End a session that an exception has left open."""
        self._leave(publish=False)
        accumulation = getattr(self._optimizer(), "gradient_accumulation_steps", None) or 1
        self._fit = _Fit(
            thread=threading.get_ident(),
            steps_per_execution=self.model.steps_per_execution,
            accumulation=accumulation,
        )
        self.stop_signal = None
        self._failure = None
        self._epoch = _Epoch()
        if self.run_epochs is not None:  # the script may have called ``shard`` again since
            self._data = self.run_epochs.data
        if self._data is not None:
            self._data.begin_fit()

    def on_epoch_begin(self, epoch: int, logs: Any = None) -> None:
        """Join the run, now that other callbacks have loaded their checkpoints."""
        self.join_at(epoch)

    def join_at(self, epoch: int) -> None:
        """Begin ``epoch``, and join the run unless that is done, or needs a first batch."""
        fit = self._fit
        epochs = self.params["epochs"]
        self._epoch = _Epoch(epoch, is_last=epoch + 1 == epochs)
        if fit.has_joined:
            return
        if self.params["steps"]:
            fit.steps = epochs * self.params["steps"] // fit.accumulation
            left = (epochs - epoch) * self.params["steps"] // fit.accumulation
            fit.steps_done = int(fit.steps - left)
        batch_size = self._batch_size
        if batch_size is None and self._data is not None:
            batch_size = self._data.examples_in_batch()
        if self.model.built and (batch_size or not self._is_planned):
            self._join((batch_size or 0) * fit.accumulation)
        elif self._learning_rate is not None:
            self.model.optimizer.learning_rate = float(self._learning_rate(0.0))

    def _join(self, step_samples: int) -> planned_session.PlannedSession:
        fit = self._fit
        options = with_added_signals(self._options)
        if options.get("group") is None:  # before a run with other names exists
            refuse_replicas(self.model)
        if self.params.get("verbose"):
            callbacks = checked(options.get("callbacks", (log_events,)))
            options = options | {"callbacks": (*callbacks, show_progress)}
        count = "trainer" if self._is_planned else "samples"  # both are examples
        plan = JobPlan(
            count=count,
            steps=fit.steps,
            step_samples=int(step_samples),
            done=fit.steps_done,
            epochs=self.params["epochs"],
        )
        fingerprint = None if self._data is None else self._data.fingerprint
        is_sgd = isinstance(self._optimizer(), keras.optimizers.SGD)
        may_scale = self._learning_rate is not None and not is_sgd
        job = job_of(
            self._optimizer(),
            self._learning_rate,
            plan,
            accumulation=fit.accumulation,
            own_batches=None if self._epoch.number > 0 else self._epoch.batches,
        )
        session = planned_session.PlannedSession(
            self.model,
            self._mailbox,
            options,
            plan,
            optimizer_facts=OptimizerFacts("ordinary") if may_scale else None,
            statement=planned_session.statement_of(job, plan, fingerprint),
        )
        self.session = session
        self._joined = session
        fit.session = session
        fit.has_joined = True
        # A compiled step's momentum cannot be shortened. Without that, SGD could diverge, and a
        # fine-tuning's factor, which is not measured, overshoots at a high rate.
        fit.scales_rate = may_scale and session.algorithm.rate_factor != SQRT
        fit.averaged_samples = session.samples_seen
        state = self._state
        self._state = dict[str, Any]()
        try:
            if state:
                session.load_state_dict(state)
            self._set_rate(session)
            self._check_habits(session)
            if self._data is not None:
                self._data.open(worker_of(session), self._whole_epochs(session, self._data))
        except BaseException:
            self._leave(publish=False)
            raise
        if session.stopping:
            fit.final_weights = self.model.get_weights()
        return session

    def _whole_epochs(self, session: planned_session.PlannedSession, data: ShardedData) -> int:
        """Return the job's epochs if it consists of whole passes over ``data``; else 0."""
        epochs = self.params["epochs"]
        batches = self._fit.steps * self._fit.accumulation
        is_whole = session.job.is_whole_job and not session.job.first_share
        return epochs if is_whole and batches == epochs * (data.num_batches or 0) else 0

    def run_batches(self) -> tuple[float, float]:
        """Return the batches that all nodes have trained on, and their number at the run's end."""
        fit = self._fit
        if self.session is None or not self.session.job.total_samples:
            return 0, 0
        job = self.session.job
        return job.step * fit.accumulation + fit.batches, job.last_step * fit.accumulation

    def _check_habits(self, session: planned_session.PlannedSession) -> None:
        """Warn a lone node of what would spoil a shared run. Raise on one that joins another."""
        worker = session.job.worker
        optimizer = self._optimizer()
        has_schedule = optimizer and not isinstance(optimizer.learning_rate, keras.Variable)
        habits = {
            UNSHARDED: self._deal and self._data is None,
            OWN_SCHEDULE: has_schedule and session.progress is not None,
        }
        for habit, is_found in habits.items():
            if is_found and not worker.run_state.is_finished:
                if not worker.run_state.keeps_seeds and has_elder(worker):  # else it made the run
                    raise refusal(habit)
                worker.emit(habit)

    def _optimizer(self) -> Any:
        """Return the model's optimizer, without the wrapper that scales the loss."""
        return getattr(self.model.optimizer, "inner_optimizer", self.model.optimizer)

    # Training

    def on_train_batch_begin(self, batch: int, logs: Any = None) -> None:
        """Count the batches so far. If the run is over, this one is the last."""
        self._advance(batch)
        if self.session is not None:
            self._set_rate(self.session)
        self._epoch.begun = self._capped(batch + self._fit.steps_per_execution)
        if self._fit.has_ended or (self.session and self.session.stopping):
            self.model.stop_training = True
        elif self.run_epochs is not None and self._epoch.begun != self.params["steps"]:
            self.run_epochs.end_if_complete(self._epoch.begun - batch)

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        """Record the loss. On the thread of ``fit``, also count the batch, and leave if done."""
        batches = self._capped(batch + 1)
        self._epoch.mean_losses[batches] = logs.get("loss")
        if threading.get_ident() == self._fit.thread:
            self._advance(batches)
            self._finish_if(is_last=self._epoch.is_last and batches == self.params["steps"])

    def _capped(self, batches: int) -> int:
        """Limit ``batches`` to the epoch's length, which ``steps_per_execution`` may overshoot."""
        return min(batches, self.params["steps"] or batches)

    def _advance(self, batches: int) -> None:
        """Pass the optimizer's steps in the epoch's first ``batches`` batches to the session."""
        fit = self._fit
        session = self.session
        if batches <= self._epoch.batches:
            return
        uncounted = batches - self._epoch.batches
        self._count(batches)
        if not fit.step_samples:
            fit.step_samples = round(self._epoch.batch_size) * fit.accumulation
            if session is None:  # TensorFlow builds a model only now
                session = self._join(fit.step_samples)
            if not self._is_planned:
                warn_if_short(session.job, fit.step_samples, "samples")
        if self._data is not None:
            self._data.count(uncounted)
        if fit.final_weights:
            self.model.set_weights(fit.final_weights)
        elif session is not None:
            loss = self._next_loss()
            steps, fit.batches = divmod(fit.batches, fit.accumulation)
            for left in range(steps, 0, -1):
                samples = max(fit.samples // left, 1)
                fit.samples -= samples
                fit.averaged_samples += samples
                session.count_step(samples, loss)
            self._set_rate(session)
            self._advance_average(session)

    def _advance_average(self, session: planned_session.PlannedSession) -> None:
        """Let the moving average of ``use_ema`` have the steps that other nodes have made."""
        fit = self._fit
        owed = session.samples_seen - fit.averaged_samples
        if owed > 0 and fit.step_samples and self._options.get("follow_copies", True):
            fit.averaged_samples += owed
            advance_averages(self.model, owed / fit.step_samples)

    def _count(self, batches: int) -> None:
        epoch = self._epoch
        if batches == self.params["steps"] or batches >= epoch.count_at:
            epoch.batch_size = self._batch_size or self._samples_in_epoch() / batches
            epoch.count_at = batches + COUNT_EVERY
        samples = round(epoch.batch_size * batches)
        added = samples - epoch.samples
        self._fit.without_loss.append(_Reading(epoch, batches, samples, added))
        self._fit.batches += batches - epoch.batches
        self._fit.samples += added
        epoch.batches = batches
        epoch.samples = samples

    def _next_loss(self) -> float | None:
        """Return the loss of the oldest pending reading, or None if Keras has not logged it yet.

        No loss is skipped, because ``SameBatches`` compares the nodes' losses by position.
        """
        epoch, batches, samples, added = self._fit.without_loss[0]
        if batches not in epoch.mean_losses:
            return None
        self._fit.without_loss.popleft()
        mean = epoch.mean_losses.pop(batches)
        before = epoch.loss
        epoch.loss = (mean or 0.0) * samples
        if mean is None or self._batch_size or added <= 0:
            return mean  # a user's ``train_step`` need not log a running mean
        return (epoch.loss - before) / added

    def _samples_in_epoch(self) -> float:
        for metric in self.model.metrics:
            is_loss = metric.name == "loss" and isinstance(metric, keras.metrics.Mean)
            count = float(metric.count.numpy()) if is_loss else 0.0
            if count:
                return count
        self._leave(publish=False)
        raise ValueError(
            "the model's train_step counts no samples: pass batch_size= to GradientMailCallback"
        )

    def _set_rate(self, session: planned_session.PlannedSession) -> None:
        if self._learning_rate is None:
            return
        if not session.job.total_samples:
            raise ValueError(
                "learning_rate= needs a run with a length. Begin a new run with "
                'GradientMailCallback(mailbox, total_samples="trainer")'
            )
        fit = self._fit
        progress = session.job.share
        factor = session.rate_factor if fit.scales_rate else 1.0
        if progress >= fit.rate_at or factor != fit.factor:
            fit.rate = float(self._learning_rate(progress))
            fit.rate_at = progress + RATE_EVERY
            fit.factor = factor
            self.model.optimizer.learning_rate = fit.rate * factor

    def _remove_factor(self) -> None:
        """Give the optimizer the script's own rate until the next batch, for logs and saves."""
        fit = self._fit
        if fit.factor != 1:
            fit.factor = 1.0
            self.model.optimizer.learning_rate = fit.rate

    def _save_without_factor(self, method: Method, *args: Any, **kwargs: Any) -> Any:
        self._remove_factor()
        return method(*args, **kwargs)

    # Leaving

    def on_test_begin(self, logs: Any = None) -> None:
        """Leave the run if training ends here, so that the merged model is validated."""
        epoch = self._epoch
        if self._fit.thread is not None:  # within ``fit``
            is_cut = self.run_epochs is not None and self.run_epochs.is_cut
            if is_cut or self.model.stop_training or epoch.begun == self.params["steps"]:
                self._advance(epoch.begun)  # otherwise the data has run out within that batch
            epoch.count_at = sys.maxsize  # the validation resets the metrics
            self._fit.validated.append(epoch.number)
            self._finish_if(is_last=epoch.is_last or self.model.stop_training)

    def on_test_batch_begin(self, batch: int, logs: Any = None) -> None:
        """Record which weights are validated. After a signal, stop validating to save time."""
        fit = self._fit
        if batch == 0 and fit.session is not None and fit.commit_checksum is not None:
            fit.session.note_weights(are_commit=self._checksum() == fit.commit_checksum)
        if self.session is not None and self.session.stop_signal:
            self.model.stop_evaluating = True

    def on_test_end(self, logs: Any = None) -> None:
        """Store the validation results in the run, with the ``val_`` prefix that ``fit`` uses."""
        results = {f"val_{name}": value for name, value in (logs or {}).items()}
        pass_evaluation(self._fit.session, results)

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        """Leave the run if training ends here, but keep ``fit`` going until its next validation."""
        self._advance(max(self._epoch.mean_losses, default=0))  # all batches are logged by now
        self._finish_if(is_last=self._epoch.is_last or self.model.stop_training)
        self._remove_factor()
        fit = self._fit
        *_, before, last = fit.validated
        is_validation_pending = 0 < epoch - last < last - before and not self._epoch.is_last
        if fit.has_ended and is_validation_pending:
            fit.final_weights = fit.final_weights or self.model.get_weights()
            self.model.stop_training = False
        self._epoch.checksum = self._checksum()

    def on_train_end(self, logs: Any = None) -> None:
        """Leave the run. Weights that were just replaced, as by ``use_ema``, are not published."""
        if self._fit.final_weights and getattr(self._optimizer(), "use_ema", False):
            self.model.set_weights(self._fit.final_weights)  # the average has only idle steps
        if self._is_planned and not (self._fit.has_joined or self._epoch.begun):
            self._failure = self._lack_of_epochs()
        self._remove_factor()
        self._fit = _Fit()
        is_early = self.model.stop_training  # by a callback after this one
        self._leave(publish=self._checksum() == self._epoch.checksum, is_early=is_early)
        if self._failure is not None:  # only now, since the last checkpoint is saved
            raise self._failure
        exit_unless_expected(self.stop_signal, self._options.get("stop_on", ()))

    def _lack_of_epochs(self) -> TrainingIncomplete | None:
        """Return the error for a ``fit`` that had no epoch left, if the run is unfinished."""
        ledger = ledger_in(self._mailbox)
        if ledger is None or ledger.progress in (None, 1):
            return None
        return TrainingIncomplete(
            f"fit had no epoch left, but the run holds {int(100 * (ledger.progress or 0))}% of the "
            "job. Remove the backup that fit resumes from, or lower initial_epoch"
        )

    def _checksum(self) -> int:
        last_layer = self.model.trainable_weights[-2:]
        return hash(tuple(weight.numpy().tobytes() for weight in last_layer))

    def _finish_if(self, *, is_last: bool) -> None:
        """Stop training and leave the run if it is over, or if this was the last batch."""
        session = self.session
        fit = self._fit
        epoch = self._epoch
        if session is None or not (is_last or session.stopping):
            return
        stop = self.model.stop_training
        is_early = bool(stop) and stop is not END_OF_EPOCH  # another callback has stopped it
        if self.run_epochs is not None and not is_early and session.lacks_steps():
            epoch.is_last = False  # it is repeated
            return
        is_at_own_limit = not (is_early or session.stopping)
        self.model.stop_training = True
        if session.stop_signal:  # the checkpoint comes first
            return
        fit.has_ended = session.stopping
        self._leave(publish=True, is_early=is_early)
        if is_at_own_limit:
            fail_at_own_limit(session)
        self._advance_average(session)
        fit.commit_checksum = self._checksum() if session.holds_commit else None
        job = session.job
        has_own_epochs = self.run_epochs is None and job.has_end(fit.steps)
        if job.worker.run_state.is_finished and has_own_epochs and not epoch.is_last:
            job.worker.emit(
                JobCaution(
                    subject="epochs",
                    detail=f"the run ended in this node's epoch {epoch.number + 1} of "
                    f"{self.params['epochs']}, because its data does not come from callback.shard. "
                    "So validation_freq and LearningRateScheduler count only this node's epochs",
                    advice="Pass the data through callback.shard, which also works with deal=False",
                )
            )

    def _leave(self, *, publish: bool, is_early: bool = False) -> None:
        session = self.session
        self.session = None
        if session is not None:
            if publish:
                self._failure = session.finish(is_early=is_early)
            else:
                session.abandon()
            self.stop_signal = session.stop_signal
            if self._data is not None:
                self._data.close()
