"""Adapts a Lightning trainer's schedulers and stopping to a run with ``total_samples``."""

import math
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from numbers import Integral
from typing import Any

from gradientmail.events import JobCaution
from gradientmail.features.admission.jobs import Settings
from gradientmail.integrations.common.trainer_session import TrainerPlan
from gradientmail.integrations.lightning_trainer import internals
from gradientmail.integrations.lightning_trainer.best import ranking_saver
from gradientmail.session.job.progress import JobProgress
from gradientmail.session.loop.schedulers import RunSchedule, can_follow


def validate_now(trainer: Any, undo: ExitStack) -> None:
    """Make the trainer validate after its last batch, whatever its intervals are."""
    undo.callback(setattr, trainer, "should_stop", trainer.should_stop)
    trainer.should_stop = True
    every = trainer.check_val_every_n_epoch
    if every != 1:  # with 1, checkpoints are saved at the end of the epoch
        undo.callback(setattr, trainer, "check_val_every_n_epoch", every)
        trainer.check_val_every_n_epoch = None


def early_stopping_settings(trainer: Any) -> Settings:
    """Return the settings that decide when the trainer's ``EarlyStopping`` callbacks stop it."""
    return {
        f"{stopper.state_key}.{name}": str(getattr(stopper, name))
        for stopper in trainer.early_stopping_callbacks
        for name in ("patience", "min_delta", "stopping_threshold")
    }


def has_converged(trainer: Any) -> bool:
    """Whether an ``EarlyStopping`` has run out of patience, or has reached its threshold."""
    for stopper in trainer.early_stopping_callbacks:
        if stopper.wait_count >= max(stopper.patience, 1):
            return True
        value = trainer.callback_metrics.get(stopper.monitor)
        threshold = stopper.stopping_threshold
        if value is not None and threshold is not None and stopper.monitor_op(value, threshold):
            return True
    return False


def is_out_of_time(trainer: Any) -> bool:
    """Whether the trainer has used up its ``max_time``."""
    timers = (callback for callback in trainer.callbacks if internals.is_a(callback, "Timer"))
    left = (timer.time_remaining() for timer in timers)
    return any(seconds is not None and seconds <= 0 for seconds in left)


def tell_of_epochs(trainer: Any, job: JobProgress) -> None:
    """At the run's end, warn if this node has not reached the trainer's last epoch."""
    if not (job.worker.run_state.is_finished and job.has_end(planned(trainer))):
        return
    own_epochs = trainer.current_epoch + 1
    planned_epochs = planned(trainer, "epoch")
    if own_epochs < planned_epochs:
        job.worker.emit(
            JobCaution(
                subject="epochs",
                detail=f"the run ended in this node's epoch {own_epochs} of "
                f"{math.ceil(planned_epochs)}. If the data is not sharded or has no length, "
                "current_epoch counts only this node's epochs",
                advice="Use callback.progress for the run's progress",
            )
        )


def take_schedules(trainer: Any, position: JobProgress, undo: ExitStack) -> Iterator[RunSchedule]:
    """Take over the schedulers that can follow the run, so that Lightning no longer steps them."""
    module = trainer.lightning_module
    if not module.automatic_optimization:
        return
    for config in trainer.lr_scheduler_configs:
        length = planned(trainer, config.interval) / config.frequency
        if not config.reduce_on_plateau and can_follow(position, config.scheduler, length):
            undo.callback(setattr, config, "frequency", config.frequency)
            config.frequency = sys.maxsize
            advance = partial(module.lr_scheduler_step, config.scheduler, None)
            yield RunSchedule(position, config.scheduler, math.ceil(length), advance)


def plan_of(trainer: Any) -> TrainerPlan:
    """Read the trainer's plan. If its first loader has no batch size, assume 1."""
    loader = internals.train_loaders(trainer)[0]
    parts = loader, getattr(loader, "batch_sampler", None)
    sizes = (getattr(part, "batch_size", None) for part in parts)
    saver = ranking_saver(trainer)
    return TrainerPlan(
        steps=planned(trainer),
        batch_size=next((int(size) for size in sizes if isinstance(size, Integral)), 1),
        accumulation=int(trainer.accumulate_grad_batches),
        done=trainer.global_step // max(len(trainer.optimizers), 1),  # it counts each optimizer
        epochs=planned(trainer, "epoch"),
        best=None if saver is None else (saver.monitor, saver.mode),
    )


def planned(trainer: Any, interval: str = "step") -> float:
    """Return the steps or epochs that the trainer would run alone; −1 or infinity if unknown."""
    steps = float(trainer.estimated_stepping_batches)
    batches = trainer.num_training_batches
    if interval == "step":
        return steps
    if math.isinf(batches):
        return trainer.max_epochs
    return steps / max(math.ceil(batches / trainer.accumulate_grad_batches), 1)
