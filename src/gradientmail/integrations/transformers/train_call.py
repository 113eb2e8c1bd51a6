"""One call of ``Trainer.train`` as a node, from joining the run to leaving it."""

import math
import operator
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

import torch
from transformers import ProgressCallback

from gradientmail.events.metrics import PREFIX
from gradientmail.features.admission.jobs import Job
from gradientmail.features.sharding.fingerprint import fingerprints_of
from gradientmail.features.sharding.loader_shard import LoaderShard, ShardOptions
from gradientmail.features.sharding.streams import StreamShard
from gradientmail.integrations.common.options import CallbackOptions
from gradientmail.integrations.common.trainer_session import TrainerPlan, TrainerSession
from gradientmail.integrations.common.wrapping import Method, wrap
from gradientmail.integrations.transformers import hub, internals
from gradientmail.integrations.transformers.best import load_best, own_metric
from gradientmail.integrations.transformers.checkpoints import (
    TransformersCheckpoints,
    exchanged_model,
)
from gradientmail.integrations.transformers.description import job_of
from gradientmail.integrations.transformers.epochs import TransformersEpochs
from gradientmail.integrations.transformers.fractions import TransformersFractions
from gradientmail.integrations.transformers.notebook_bars import NotebookBars
from gradientmail.integrations.transformers.restorer import early_stopping_of, stoppers_of
from gradientmail.session.loader_readers import open_shard
from gradientmail.session.loop.optimizer_settings import rate_of
from gradientmail.session.loop.schedulers import RunSchedule, can_follow
from gradientmail.session.session import Session, worker_of

PRINTED = frozenset(PREFIX + name for name in ("round", "learners", "loss"))
"""The run's metrics in the trainer's log line. Its loggers get all."""
NO_RESULTS = ("epoch", "_runtime", "_per_second", "_time", "_tokens", "_tokens_seen")
"""Suffixes of evaluation entries that do not measure the model."""


class _Preempted(BaseException):
    """Aborts an evaluation after a stop signal."""


class TrainCall:
    """One call of transformers' ``Trainer.train`` as a node, from joining the run to leaving it.

    It wraps some of the trainer's methods until ``undo`` closes, to shard the data, count the steps
    and save the session's state.
    """

    def __init__(
        self,
        trainer: Any,
        arguments: CallbackOptions,
        checkpoints: TransformersCheckpoints,
        undo: ExitStack,
    ) -> None:
        args = trainer.args
        state = trainer.state
        self._trainer = trainer
        self._checkpoints = checkpoints
        self._undo = undo
        self._plan = _plan_of(args, state, has_skipped=not checkpoints.is_loaded_here)
        self._loader_shard: LoaderShard | None = None
        self._iterators: tuple[object, Iterator[Any]] | None = None
        """The trainer's iterator over this epoch, and the one that is read in its place."""
        self._run_epochs: TransformersEpochs | None = None
        self._fractions: TransformersFractions | None = None
        self._loss: torch.Tensor | None = None
        self._own_epoch = 0.0
        """The value of ``state.epoch`` by the trainer's own loop."""
        self._is_batch_uncounted = False
        """Whether the present micro-batch has yet to be counted."""
        self._stop_postponed = False
        self._has_checked_weights = False
        """Whether the current evaluation has checked if it measures the last commit."""
        self._may_break_off = False
        """Whether an evaluation is under way that a signal may end."""
        self._saved_at = state.global_step or -1
        """The step of the newest checkpoint."""
        self._is_fresh = state.global_step == 0
        self.spare_epochs = 0
        """The epochs that the trainer's loop has beyond ``state.num_train_epochs``."""
        self._loads_best = args.load_best_model_at_end and internals.can_load_best(
            trainer, arguments.emit
        )

        self.trainer_session = TrainerSession(
            arguments,
            exchanged_model(trainer),
            self._plan,
            ranks=args.world_size,
            sharing=_sharing(trainer),
            optimizers=[trainer.optimizer],
            job=checkpoints.job,
            loaders=[trainer.callback_handler.train_dataloader],
            early_stopping=early_stopping_of(trainer),
            is_fine_tuning=_is_post_training(args),
        )
        undo.callback(self.trainer_session.abandon)
        self.trainer_session.scale_rates(trainer.optimizer, undo)
        self.trainer_session.shows_progress = not (
            args.disable_tqdm or _bars(trainer)
        )  # in a notebook
        self._notebook_bars = NotebookBars(trainer)
        self._has_length = self.trainer_session.position is not None
        checkpoints.begin(self.trainer_session)
        self._has_result = checkpoints.has_result(self.trainer_session)
        wrap(trainer, internals.GET_BATCH_SAMPLES, self._get_batch_samples, undo)
        wrap(trainer, "training_step", self._training_step, undo)
        wrap(trainer, "compute_loss", self._compute_loss, undo)
        wrap(trainer, "log", self._log, undo)
        wrap(trainer, "evaluate", self._evaluate, undo)
        wrap(trainer, internals.SAVE_CHECKPOINT, self._save_checkpoint, undo)

    def follow_run(self, loader: Any) -> None:
        """If the run has a length, shard the data and make epochs and schedulers follow it."""
        session = self.trainer_session.session
        position = self.trainer_session.position
        if session is None or position is None:
            return
        plan = self._plan
        if self._checkpoints.is_loaded_here:  # the run may lack some of the node's steps
            state = self._trainer.state
            state.max_steps += max(state.global_step - math.floor(position.step), 0)
        self._open_shard(session, loader, plan)
        # A stream's pass already ends when the run's does. Unsharded data would restart after a
        # shortened epoch, so its end would never be read.
        is_dealt = self._loader_shard is not None and self._loader_shard.is_dealt
        epoch_steps = math.ceil(operator.length_hint(loader) / plan.accumulation)
        if is_dealt and epoch_steps and not isinstance(self._loader_shard, StreamShard):
            self._run_epochs = TransformersEpochs(position, epoch_steps, self._trainer.state)
        if position.has_end(plan.steps):
            self._fractions = TransformersFractions(position, int(plan.steps), self._trainer.args)
        owner = _scheduler_owner(self._trainer)
        scheduler = owner.lr_scheduler
        if can_follow(position, scheduler, plan.steps):
            self._undo.callback(_restore_scheduler, owner)
            owner.lr_scheduler = RunSchedule(position, scheduler, int(plan.steps), scheduler.step)

    def _open_shard(self, session: Session, loader: Any, plan: TrainerPlan) -> None:
        done = 0 if self._trainer.args.ignore_data_skip else plan.done * plan.accumulation
        # The trainer calls the loader's ``set_epoch``, if it has one.
        reshuffle = hasattr(loader, "set_epoch")
        options = ShardOptions(
            deal=self.trainer_session.arguments.deal,
            reshuffle=reshuffle,
            done=done,
            epochs=self.trainer_session.whole_epochs(operator.length_hint(loader)),
        )
        self._loader_shard = open_shard(worker_of(session), loader, options, plan.accumulation)
        self._undo.callback(self._loader_shard.close)

    def end_step(self, args: Any, state: Any, control: Any) -> None:
        """Count the optimizer step; after the last one, leave the run."""
        if (session := self.trainer_session.session) is None:
            return
        was_skipped = self._trainer.accelerator.optimizer_step_was_skipped  # after an overflow
        self.trainer_session.step(None if was_skipped else self._loss)
        if self.trainer_session.repeats_early_stop:
            self._has_result = self._checkpoints.has_result(self.trainer_session)
        self._loss = None
        self._own_epoch = state.epoch
        if self._run_epochs is not None:
            self._run_epochs.end_step(state, control)
        if self._fractions is not None:
            self._fractions.end_step(args, state, control)
        scheduler = _scheduler_owner(self._trainer).lr_scheduler
        if isinstance(scheduler, RunSchedule):
            if was_skipped:
                scheduler.skipped_steps += 1
            scheduler.follow()
        elif self._is_fresh:
            self.trainer_session.see_rate(rate_of(self._trainer.optimizer))
        is_at_limit = state.global_step >= state.max_steps and not self._stop_postponed
        if is_at_limit and session.lacks_steps():
            state.max_steps += math.ceil(state.max_steps / 10)  # the run's end comes first
            control.should_training_stop = False
        if control.should_training_stop or self._stop_postponed or self.trainer_session.stopping:
            self._finish(args, state, control)
        self._leave_result_alone(control)
        self._move_bar(state, session.progress)

    def _move_bar(self, state: Any, progress: float | None) -> None:
        """Show the run's progress in the bar, or the trainer's own if that is further along."""
        if progress is not None:
            self._notebook_bars.follow(progress)
        for display in _bars(self._trainer):
            if progress is not None and display.training_bar is not None:
                step = max(int(progress * state.max_steps), state.global_step)
                display.training_bar.update(step - display.training_bar.n)
                display.current_step = state.global_step  # so that it adds nothing itself

    def end_epoch(self, args: Any, state: Any, control: Any) -> None:
        """Leave the run if training ends here unexpectedly, as when the data runs out."""
        epochs = max(math.ceil(self._own_epoch), state.epoch or 0)
        is_last = control.should_training_stop or epochs >= state.num_train_epochs
        if self.trainer_session.stop_signal:
            self._save_and_leave(args, state, control)
        elif is_last and self._takes_spare_epoch(state, control):
            return
        elif self.trainer_session.session is not None and is_last:
            self._finish(args, state, control)
            if state.global_step == self._saved_at == state.best_global_step:
                control.should_evaluate = False
                control.should_save = False  # keep the best checkpoint
        self._leave_result_alone(control)

    def _takes_spare_epoch(self, state: Any, control: Any) -> bool:
        """After the last epoch, go on with a spare one if the run lacks steps."""
        session = self.trainer_session.session
        may_go_on = self.spare_epochs and not control.should_training_stop
        if not (may_go_on and session is not None and session.lacks_steps()):
            return False
        self.spare_epochs -= 1
        state.num_train_epochs += 1
        return True

    def _leave_result_alone(self, control: Any) -> None:
        if self._has_result:
            control.should_evaluate = False
            control.should_save = False

    def check_evaluation(self, args: Any) -> None:
        """Record which weights are evaluated. After a signal, abort the evaluation."""
        if not self._has_checked_weights:
            self._has_checked_weights = True
            self.trainer_session.check_evaluated_weights()
        if self._may_break_off:
            self.trainer_session.check_signal(args.device)
            if self.trainer_session.stop_signal:
                raise _Preempted

    def log_evaluation(self, metrics: Mapping[str, Any]) -> None:
        """Store the evaluation's results in the run."""
        results = {name: value for name, value in metrics.items() if not name.endswith(NO_RESULTS)}
        self.trainer_session.log_evaluation(results)

    def check_stop(self, args: Any, state: Any, control: Any) -> None:
        """If a stop is requested after a step has ended (early stopping), delay it by one step.

        This step's metrics and checkpoint come from the local parameters, and may be the best so
        far. The final commit needs its own step number, so that it does not overwrite them.
        """
        if self.trainer_session.stop_signal:
            self._save_and_leave(args, state, control)
        elif self.trainer_session.session is not None and control.should_training_stop:
            control.should_training_stop = False
            self._stop_postponed = True

    def shorten(self, logs: dict[str, Any]) -> None:
        """Remove the run's metrics that are not ``PRINTED``."""
        for name in (self.trainer_session.metrics().keys() - PRINTED) & logs.keys():
            del logs[name]

    def end(self) -> None:
        """Detach without writing a commit: the trainer may have loaded its best checkpoint."""
        if self.trainer_session.session is not None:
            self.trainer_session.abandon_without_steps()
        self.detach()
        is_cut_short = self.trainer_session.stop_signal or self.trainer_session.failure
        if self._has_length and not is_cut_short:
            self._checkpoints.mark_if_completed(self.trainer_session)
            is_stage = self._checkpoints.is_later_stage or self.trainer_session.is_stage
            if self._loads_best and not is_stage:  # the run's best may be of another stage
                load_best(self._trainer, self.trainer_session)

    def detach(self) -> None:
        """Leave the run at once, and undo all changes to the trainer."""
        self._undo.close()

    def _finish(self, args: Any, state: Any, control: Any) -> None:
        """Close the session, and ask the trainer to evaluate and save the final commit.

        If the trainer evaluates and saves once per epoch, it does both without being asked.
        """
        if self.trainer_session.stop_signal:
            self._save_and_leave(args, state, control)
            return
        self._close()
        control.should_training_stop = True
        if args.eval_strategy == "steps" and state.global_step >= (args.eval_delay or 0):
            control.should_evaluate = True
        if args.save_strategy == "steps":
            control.should_save = True

    def _save_and_leave(self, args: Any, state: Any, control: Any) -> None:
        """After a signal, request a checkpoint. Once that is saved, publish and leave."""
        control.should_evaluate = False
        control.should_save = self._saved_at != state.global_step and args.save_strategy != "no"
        if not control.should_save:
            control.should_training_stop = True
            if args.save_total_limit == 1:  # the trainer would end by deleting all but the best
                self._undo.callback(setattr, args, "save_total_limit", 1)
                args.save_total_limit = 2
            if self.trainer_session.session is not None:
                self._close()

    def _close(self) -> None:
        # A schedule-free optimizer rewrites the weights in ``eval``. Call it before closing, so
        # that the model ends with the last commit. Accelerate and DeepSpeed wrap the optimizer,
        # and the wrapper of accelerate 0.33 raises in ``eval`` if the optimizer has none.
        optimizer = getattr(self._trainer.optimizer, "optimizer", self._trainer.optimizer)
        if not hasattr(optimizer, "eval"):
            optimizer = getattr(optimizer, "optimizer", None)
        if optimizer is not None and hasattr(optimizer, "eval"):
            optimizer.eval()
        state = self._trainer.state
        is_asked = self._stop_postponed or self._trainer.control.should_training_stop
        stopped_early = is_asked and state.global_step < state.max_steps
        has_converged = any(
            stopper.early_stopping_patience_counter >= max(stopper.early_stopping_patience, 1)
            for stopper in stoppers_of(self._trainer)
        )
        self.trainer_session.close(stopped_early=stopped_early, has_converged=has_converged)

    # The trainer's methods

    def _get_batch_samples(self, method: Method, batches: Any, *args: Any, **kwargs: Any) -> Any:
        """Read sharded data from the shard. A resumed trainer's iterator would skip some."""
        if (
            self._loader_shard is not None
            and self._loader_shard.is_dealt
            and self.trainer_session.session is not None
        ):
            if self._iterators is None or self._iterators[0] is not batches:
                self._iterators = batches, self._loader_shard.epoch()
            batches = self._iterators[1]
        try:
            return method(batches, *args, **kwargs)
        except BaseException as error:
            self.abandon(error)
            raise

    def abandon(self, error: BaseException) -> None:
        """Leave the run: the trainer does not notify callbacks of exceptions."""
        self.trainer_session.abandon(error)
        self.detach()

    def _training_step(
        self, method: Method, model: Any, inputs: Any, *args: Any, **kwargs: Any
    ) -> Any:
        """Count a micro-batch, and add its share of the step's loss."""
        try:
            # A trainer that generates completions gets a list of prompts here. It builds the batch
            # later, so counting must wait.
            self._is_batch_uncounted = not isinstance(inputs, Mapping)
            if not self._is_batch_uncounted:
                self.trainer_session.count(inputs, self._loader_shard)
            loss = method(model, inputs, *args, **kwargs)
            self._count_late(inputs)
        except BaseException as error:
            self.abandon(error)
            raise
        self._loss = loss.detach() if self._loss is None else self._loss + loss.detach()
        return loss

    def _compute_loss(
        self, method: Method, model: Any, inputs: Any, *args: Any, **kwargs: Any
    ) -> Any:
        self._count_late(inputs)
        return method(model, inputs, *args, **kwargs)

    def _count_late(self, inputs: object) -> None:
        if self._is_batch_uncounted:
            self._is_batch_uncounted = False
            self.trainer_session.count(inputs, self._loader_shard)

    def _log(self, method: Method, logs: dict[str, float], *args: Any, **kwargs: Any) -> Any:
        """Add the run's metrics to the trainer's logs, before any logger gets them."""
        metrics = self.trainer_session.metrics() if "loss" in logs or "train_loss" in logs else {}
        logs.update(metrics)
        result = method(logs, *args, **kwargs)
        logs.update(metrics)  # ``train`` returns this dict, which ``on_log`` has shortened
        return result

    def _evaluate(self, method: Method, *args: Any, **kwargs: Any) -> Any:
        """Evaluate, but abort on a signal. All metrics are then NaN, so they never rank best."""
        self._has_checked_weights = False
        if self._may_break_off:  # one of several data sets
            return method(*args, **kwargs)
        self._may_break_off = True
        try:
            return method(*args, **kwargs)
        except _Preempted:
            self._save_and_leave(self._trainer.args, self._trainer.state, self._trainer.control)
            return defaultdict[str, float](lambda: math.nan)
        finally:
            self._may_break_off = False

    def _save_checkpoint(self, method: Method, *args: Any, **kwargs: Any) -> Any:
        """Add the callback's files to the checkpoint."""
        trainer = self._trainer
        self._saved_at = trainer.state.global_step
        self._checkpoints.before_saving(self.trainer_session)
        with hub.saving_checkpoint(trainer, self.trainer_session):
            result = method(*args, **kwargs)
        is_open = self.trainer_session.session is not None
        if (
            is_open
            and trainer.control.should_training_stop
            and not self.trainer_session.stop_signal
        ):
            # ``enable_jit_checkpoint`` is saving after SIGTERM, with no time to wait for rounds.
            self.trainer_session.abandon_after_sigterm()
        return result


def whole_job(trainer: Any, deal: bool | str) -> Job:
    """Describe the job of a trainer that begins to train, with its length and its data."""
    args = trainer.args
    plan = _plan_of(args, trainer.state, has_skipped=False)
    return replace(
        job_of(trainer),
        steps=int(plan.steps),
        batching=(plan.batch_size, plan.accumulation, args.world_size // _sharing(trainer)),
        data=fingerprints_of([trainer.callback_handler.train_dataloader], deal, args.world_size),
    )


def _plan_of(args: Any, state: Any, *, has_skipped: bool) -> TrainerPlan:
    """Read the trainer's plan, converting NumPy numbers to ints.

    ``has_skipped`` means that the trainer's loop skips the steps of a checkpoint that it loaded.
    """
    batch_size = state.train_batch_size if args.auto_find_batch_size else args.train_batch_size
    return TrainerPlan(
        steps=int(state.max_steps),
        batch_size=int(batch_size),
        accumulation=int(args.gradient_accumulation_steps),
        done=state.global_step if has_skipped else 0,
        epochs=state.num_train_epochs,
        best=own_metric(args),
    )


def _bars(trainer: Any) -> list[Any]:
    """The trainer's callbacks that draw a progress bar in a terminal."""
    callbacks = trainer.callback_handler.callbacks
    return [callback for callback in callbacks if type(callback) is ProgressCallback]


def _scheduler_owner(trainer: Any) -> Any:
    """The object that steps its ``lr_scheduler``: the trainer, or DeepSpeed's engine."""
    if trainer.is_deepspeed_enabled and trainer.model_wrapped.lr_scheduler is not None:
        return trainer.model_wrapped
    return trainer


def _restore_scheduler(owner: Any) -> None:
    """Put the original scheduler back, unless a new one was made after an exception."""
    if isinstance(owner.lr_scheduler, RunSchedule):
        owner.lr_scheduler = owner.lr_scheduler.scheduler


def _is_post_training(args: Any) -> bool:
    """Whether these are the arguments of one of TRL's methods for preferences or rewards.

    Only ``SFTTrainer`` also pretrains. The arguments name the method more reliably than the
    trainer's class, which may be a copy.
    """
    configs = {kind.__name__ for kind in type(args).__mro__ if kind.__module__.startswith("trl.")}
    return bool(configs) and "SFTConfig" not in configs


def _sharing(trainer: Any) -> int:
    """The number of ranks that get the same batch, by tensor and context parallelism."""
    if (sizes := getattr(trainer.accelerator, "parallelism_config", None)) is not None:
        return sizes.tp_size * sizes.cp_size
    plugin = getattr(trainer.accelerator.state, "torch_tp_plugin", None)  # older Accelerate
    return 1 if plugin is None else plugin.tp_size
