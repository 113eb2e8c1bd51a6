"""One ``Trainer.fit`` call as a node: the setup before joining, and training in the run."""

import math
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from typing import Any

from torch import Tensor

from gradientmail.integrations.common.options import CallbackOptions
from gradientmail.integrations.common.trainer_session import TrainerSession, has_ended_stage
from gradientmail.integrations.common.wrapping import Method, mute, wrap
from gradientmail.integrations.lightning_trainer import internals
from gradientmail.integrations.lightning_trainer import run as lightning_run
from gradientmail.integrations.lightning_trainer.best import save_best
from gradientmail.integrations.lightning_trainer.checkpoints import LightningCheckpoints
from gradientmail.integrations.lightning_trainer.data import (
    Loaders,
    WrappingStreams,
    release_streams,
)
from gradientmail.integrations.lightning_trainer.epochs import LightningEpochs
from gradientmail.integrations.lightning_trainer.loggers import LightningCurves
from gradientmail.integrations.lightning_trainer.run_average import RunAverage, run_averages
from gradientmail.session.loop.optimizer_settings import rate_of
from gradientmail.session.loop.schedulers import RunSchedule
from gradientmail.utils import child_processes, stop_signals


class Preparation:
    """The changes to a Lightning trainer that must be made in ``setup``, before the node joins.

    They cover its checkpoint folders, its iterable loaders, and its worker processes' handling of
    stop signals. ``teardown`` undoes them.
    """

    def __init__(
        self, trainer: Any, module: Any, arguments: CallbackOptions, callback: object
    ) -> None:
        self.arguments = arguments
        # The loaders' workers start before ``on_train_start``.
        child_processes.shield(
            arguments, stop_signals.checked(arguments.session.get("stop_on", ()))
        )
        self.checkpoints = LightningCheckpoints(trainer, module, arguments)
        self.wrapping = WrappingStreams(trainer, callback)
        if not arguments.deal:
            self.wrapping.withdraw()

    def close(self) -> None:
        """Undo the changes to the trainer."""
        child_processes.release(self.arguments)
        self.wrapping.withdraw()
        self.checkpoints.close()


class Fit:
    """One Lightning ``fit`` call as a node, from ``on_train_start`` to ``on_train_end``.

    It joins the run and counts the steps. It makes the trainer's data, epochs and schedulers follow
    the run, and saves the last commit as a checkpoint.
    """

    def __init__(self, trainer: Any, model: Any, preparation: Preparation) -> None:
        self._checkpoints = preparation.checkpoints
        self._wrapping = preparation.wrapping
        self._model = model
        self._is_later_stage = has_ended_stage(model)
        self._plan = lightning_run.plan_of(trainer)
        self._undo = ExitStack()
        """Undoes the changes to the trainer."""
        self._undo.callback(self._wrapping.withdraw)
        self._schedules: tuple[RunSchedule, ...] = ()
        self._averages: tuple[RunAverage, ...] = ()
        self._epochs: LightningEpochs | None = None
        self._loaders: Loaders | None = None
        self._losses: list[Any] = []
        self._global_step = trainer.global_step
        self._is_fresh = trainer.global_step == 0
        self._stepped = False
        self._has_trained = False
        self.follows_module = False
        """Whether ``end_batch`` runs after the module's ``on_train_batch_end``."""
        self._is_validated = False
        """Whether training ended with a validation of the merged model."""
        self._outdated = frozenset[int]()
        """The ``id`` of each ``ModelCheckpoint`` that saved the last step before the commit."""
        self._preempted_at: int | None = None
        """The step that was saved after a signal. It is not saved again: a kill may come soon."""
        self._common_batches = 0
        """How many more batches of this validation all ranks have."""
        self._metrics_before: dict[str, Any] = {}
        """The trainer's metrics when this validation began."""

        mesh = trainer.lightning_module.device_mesh
        is_parallel = "tensor_parallel" in (getattr(mesh, "mesh_dim_names", None) or ())
        is_reloaded = trainer.reload_dataloaders_every_n_epochs > 0
        self.trainer_session = TrainerSession(
            preparation.arguments,
            model,
            self._plan,
            ranks=trainer.world_size,
            sharing=mesh["tensor_parallel"].size() if is_parallel else 1,
            optimizers=trainer.optimizers,
            job=self._checkpoints.job,
            loaders=() if is_reloaded else internals.train_loaders(trainer),
            early_stopping=lightning_run.early_stopping_settings(trainer),
        )
        self.trainer_session.shows_progress = trainer.progress_bar_callback is not None
        self._was_finished = self.trainer_session.stopping
        self.curves: LightningCurves | None = None
        if preparation.arguments.manage_outputs:
            self.curves = LightningCurves(trainer, self.trainer_session.run_position)

    def begin(self, trainer: Any, state: dict[str, Any]) -> None:
        """Restore the session's ``state`` from a checkpoint, and hook into the trainer."""
        has_state = trainer.strategy.broadcast(bool(state))  # with ZeRO 3, only the first rank has
        has_newer_state = self.trainer_session.restore_interrupted(
            has_choice=trainer.ckpt_path is not None
        )
        if has_state and not (
            has_newer_state or self._checkpoints.has_stale_state(self.trainer_session, state)
        ):
            self.trainer_session.restore(state)
        if self.trainer_session.position is not None:
            self._checkpoints.begin_saving(self.trainer_session, self._plan)
        _put_timer_first_if_needed(trainer)
        for optimizer in trainer.optimizers:
            # ``global_step`` misses the steps of ``optimizers(use_pl_optimizer=False)``.
            with suppress(AttributeError):  # a wrapper that skips ``Optimizer.__init__``
                self._undo.callback(optimizer.register_step_post_hook(self._note_step).remove)
            self.trainer_session.scale_rates(optimizer, self._undo)
        self._follow_run(trainer, self._undo)
        self._follow_module(trainer)

    def _follow_module(self, trainer: Any) -> None:
        """End each batch only after the module's own ``on_train_batch_end``, if it has one.

        Lightning calls that hook after those of all callbacks. It may update an average or a
        teacher, which belongs to the step. Checkpoints wait too, since they hold the counted steps.
        """
        module = trainer.lightning_module
        hook = "on_train_batch_end"
        definitions = sum(hook in vars(base) for base in type(module).__mro__)
        if definitions < 2 or hook in vars(module):  # Lightning's own is empty
            return
        savers = trainer.checkpoint_callbacks
        saves = [saver.on_train_batch_end for saver in savers]

        def end_batch(method: Method, outputs: Any, batch: Any, batch_idx: int) -> None:
            method(outputs, batch, batch_idx)
            self.end_batch(trainer, outputs, batch)
            for save in saves:
                save(trainer, module, outputs, batch, batch_idx)

        wrap(module, hook, end_batch, self._undo)
        for saver in savers:
            mute(saver, hook, self._undo)
        self.follows_module = True

    def _follow_run(self, trainer: Any, undo: ExitStack) -> None:
        """If the run has a length, shard the data and make epochs and schedulers follow it."""
        session = self.trainer_session.session
        position = self.trainer_session.position
        if session is None or position is None:
            self._wrapping.withdraw()
            release_streams(trainer)
            return
        self._wrapping.holds_back = False
        self._loaders = Loaders(
            trainer, session, self.trainer_session.arguments.deal, self.trainer_session.whole_epochs
        )
        undo.callback(self._loaders.close)
        # Unsharded data would restart after a shortened epoch, so its end would never be read. A
        # stream without a length already ends its pass when the run does.
        is_dealt = all(loader_shard.is_dealt for loader_shard in self._loaders.loader_shards)
        if is_dealt and math.isfinite(trainer.num_training_batches):
            self._epochs = LightningEpochs(trainer, position)
            undo.callback(self._epochs.restore_interval)
        self._schedules = tuple(lightning_run.take_schedules(trainer, position, undo))
        self._averages = tuple(run_averages(trainer, position))

    def begin_epoch(self, callback: object) -> None:
        """Advance to the run's epoch, and shard its data."""
        if self.trainer_session.session is None or self._loaders is None:
            return
        if self._epochs is not None:
            self._epochs.skip_missed_epochs(callback)
        self._loaders.begin_epoch()
        self._checkpoints.write_notes()

    def begin_batch(self, batch_idx: int) -> None:
        """End the epoch with this batch if it completes the run's pass over the data."""
        if self._epochs is not None:
            self._epochs.begin_batch(batch_idx)

    def _note_step(self, *_: object) -> None:
        self._stepped = True

    def unhook(self) -> None:
        """Restore the trainer's loaders, schedulers and intervals."""
        self._undo.close()

    def end_batch(self, trainer: Any, outputs: Any, batch: Any) -> None:
        """Count the batch. If any optimizer has stepped, count a step too.

        After the last batch, leave the run.
        """
        if (session := self.trainer_session.session) is None:
            return
        self._has_trained = True
        if self._loaders is not None:
            self._loaders.count_batch()
        if batch is not None:
            self.trainer_session.count(
                batch, self._loaders.loader_shards[0] if self._loaders else None
            )
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
        if isinstance(loss, Tensor):
            self._losses.append(loss.detach().float().mean())
        elif isinstance(loss, int | float):
            self._losses.append(loss)
        if self._stepped or trainer.global_step != self._global_step:
            self._stepped = False
            self._global_step = trainer.global_step
            self._step(trainer)
            self._save_if_preempted(trainer)
        if internals.is_last_batch(trainer) and not trainer.should_stop and session.lacks_steps():
            internals.raise_limits(trainer)
        if internals.is_last_batch(trainer):
            self._close(trainer)  # before the last validation, and before ModelCheckpoint saves
            if not self.trainer_session.stop_signal:
                lightning_run.validate_now(trainer, self._undo)
                if trainer.is_global_zero and self._epochs is None and not self._was_finished:
                    lightning_run.tell_of_epochs(trainer, session.job)

    def _step(self, trainer: Any) -> None:
        losses = self._losses
        self._losses = list[Any]()
        # Lightning has divided each loss by ``accumulate_grad_batches``.
        scale = trainer.accumulate_grad_batches / max(len(losses), 1)
        self.trainer_session.step(sum(losses) * scale if losses else None)
        if self.curves is not None:
            self.curves.end_step(trainer)
        if self.trainer_session.repeats_early_stop:
            self._checkpoints.keep_result(self.trainer_session)
        in_use = [config.scheduler for config in trainer.lr_scheduler_configs]
        for schedule in self._schedules:
            if schedule.scheduler in in_use:  # a callback may replace it, as for weight averaging
                schedule.follow()
        for average in self._averages:
            average.follow(trainer)
        if self._is_fresh and trainer.lr_scheduler_configs and not self._schedules:
            rate = rate_of(trainer.lr_scheduler_configs[0].scheduler.optimizer)
            self.trainer_session.see_rate(rate)
        if self.trainer_session.stopping:
            trainer.should_stop = True
        every = trainer.log_every_n_steps
        if every and (internals.logging_step(trainer) + 1) % every == 0:
            self._log(trainer)

    def _log(self, trainer: Any) -> None:
        if not trainer.is_global_zero:
            return
        for logger in trainer.loggers:
            logger.log_metrics(self.trainer_session.metrics(), step=internals.logging_step(trainer))

    def begin_validation(self, trainer: Any, pl_module: Any) -> None:
        """Agree on how many batches all ranks have, since checking for a signal is collective."""
        self._is_validated = (
            self.trainer_session.session is None and not self.trainer_session.stop_signal
        )
        self._metrics_before = dict(trainer.callback_metrics)
        if self.trainer_session.awaits_signal:
            own = sum(trainer.num_val_batches)
            known = own if math.isfinite(own) else 0
            self._common_batches = -self.trainer_session.maximum(-known, pl_module.device)

    def end_validation_batch(self, trainer: Any, pl_module: Any) -> None:
        """After a signal, save now. Validation continues, as other callbacks need its metrics."""
        self._common_batches -= 1
        if self.trainer_session.awaits_signal and (
            trainer.world_size == 1 or self._common_batches >= 0
        ):
            self.trainer_session.check_signal(pl_module.device)
            self._save_if_preempted(trainer)

    def end_validation(self, trainer: Any) -> None:
        """Store the metrics that this validation logged in the run."""
        before = self._metrics_before
        after = trainer.callback_metrics
        logged = {name: value for name, value in after.items() if value is not before.get(name)}
        monitor = self._plan.best[0] if self._plan.best else None
        if monitor in after:  # it may be logged during training
            logged[monitor] = after[monitor]
        self.trainer_session.log_evaluation(logged)

    def _save_if_preempted(self, trainer: Any) -> None:
        if self.trainer_session.stop_signal and self._preempted_at is None:
            self._preempted_at = trainer.global_step
            trainer.should_stop = True
            for saver in internals.savers(trainer):
                if not internals.has_saved(trainer, saver):
                    internals.save_now(trainer, saver)

    def end_epoch(self, trainer: Any) -> None:
        """Save an interrupted epoch before its end hooks run, since they run again on resume."""
        if self._epochs is not None:
            self._epochs.end_epoch()
        # the epoch continues on resume
        if self.trainer_session.stop_signal and internals.is_inside_epoch(trainer):
            self._save(trainer, internals.savers(trainer), resume_at="batch")
            return
        # If a per-epoch saver has saved this step, that was before this epoch, and it will not save
        # now.
        inside = [
            saver
            for saver in internals.savers(trainer)
            if internals.saves_inside_epochs(trainer, saver) or internals.has_saved(trainer, saver)
        ]
        awaits_metric = any(
            saver.monitor for saver in internals.savers(trainer) if saver not in inside
        )
        if awaits_metric and self.trainer_session.session is not None:
            return  # a checkpoint that is ranked by a metric must first save the evaluated weights
        if inside and internals.is_inside_epoch(trainer):
            self._close(trainer)
            self._save(trainer, inside, resume_at="epoch")
        elif inside and internals.has_stopped_by_skipping(trainer):
            # The schedulers have counted this epoch, so only the older checkpoint can restart it.
            self._close(trainer)
            self._outdated -= {
                id(saver) for saver in inside if not internals.saves_inside_epochs(trainer, saver)
            }

    def end(self, trainer: Any) -> None:
        """Leave the run if the session is still open; save the commit as the last checkpoint."""
        self.unhook()
        self._close(trainer)
        has_length = self.trainer_session.position is not None
        self.trainer_session.abandon()  # later validations may be those of any model
        self._log(trainer)
        self._save(trainer, internals.savers(trainer))
        if self._is_validated:
            for saver in internals.savers(trainer):
                internals.save_if_best(trainer, saver)
        if not self.trainer_session.repeats_early_stop:  # its validation must not use up patience
            self._checkpoints.write_notes()
        is_cut_short = self.trainer_session.stop_signal or self.trainer_session.failure
        is_stage = self._is_later_stage or self.trainer_session.is_stage
        if has_length and not (is_cut_short or is_stage):
            save_best(trainer, self._model, self.trainer_session)

    def _close(self, trainer: Any) -> None:
        if self.trainer_session.session is not None:
            self.trainer_session.close(
                stopped_early=trainer.should_stop,
                has_converged=lightning_run.has_converged(trainer),
                is_out_of_time=lightning_run.is_out_of_time(trainer),
            )
            self._outdated = frozenset(
                id(saver)
                for saver in internals.savers(trainer)
                if internals.has_saved(trainer, saver)
            )

    def _save(self, trainer: Any, savers: list[Any], resume_at: internals.ResumeAt = None) -> None:
        if not self._has_trained or self._preempted_at == trainer.global_step:
            return
        for saver in savers:
            if id(saver) in self._outdated or not internals.has_saved(trainer, saver):
                internals.save_last(trainer, saver, resume_at)
                self._outdated -= {id(saver)}


def _put_timer_first_if_needed(trainer: Any) -> None:
    """Move the ``Timer`` callback first if there are savers both by steps and by epochs.

    This callback then recognizes the last batch before ``max_time``, and can close before the
    epoch's end. The trainer is still iterating over the old list, so the timer starts after
    joining.
    """
    inside = [internals.saves_inside_epochs(trainer, saver) for saver in internals.savers(trainer)]
    if any(inside) and not all(inside):
        trainer.callbacks = sorted(
            trainer.callbacks, key=lambda other: not internals.is_a(other, "Timer")
        )
