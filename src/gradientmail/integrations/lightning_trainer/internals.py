"""All uses of Lightning's private API, and checks that it is still there.

Lightning has no public way to ask whether a batch is the last, to shorten or skip an epoch, or to
have ``ModelCheckpoint`` save once more after the commit has arrived. Nor does a logger show all its
arguments.
"""

import math
import sys
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any, Literal

from gradientmail.utils.private_names import require

type ResumeAt = Literal["batch", "epoch"] | None

TESTED = "2.4 to 2.6"
PACKAGES = ("lightning.pytorch", "pytorch_lightning")
FILE_LOGGERS = {
    "CSVLogger": ("prefix", "flush_logs_every_n_steps"),
    "TensorBoardLogger": ("prefix", "log_graph", "default_hp_metric", "sub_dir"),
}
"""The loggers that write into a folder, and the arguments that they keep under private names."""
OF_FIT_LOOP = (
    "_can_stop_early",
    "_combined_loader._flattened",
    "_data_fetcher",
    "epoch_loop._batches_that_stepped",
    "epoch_loop._num_ready_batches_reached",
    "epoch_loop._should_accumulate",
    "epoch_loop.batch_progress.is_last_batch",
    "epoch_loop.val_loop.batch_progress",
    "epoch_progress.current.processed",
)
OF_MODEL_CHECKPOINT = (
    "_last_global_step_saved",
    "_monitor_candidates",
    "_save_last_checkpoint",
    "_save_none_monitor_checkpoint",
    "_save_topk_checkpoint",
    "_should_save_on_train_epoch_end",
)


def check(trainer: Any) -> None:
    """Raise ``GradientMailError`` if a private name is missing. The loaders must exist."""
    require(trainer.fit_loop, OF_FIT_LOOP, "Lightning", TESTED)
    for saver in savers(trainer):
        require(saver, OF_MODEL_CHECKPOINT, "Lightning", TESTED)


def is_a(callback: object, name: str) -> bool:
    """Like ``isinstance``, for the public callback of that ``name`` in either package."""
    return isinstance(callback, callback_classes(name))


def callback_classes(name: str) -> tuple[Any, ...]:
    """The public callback of that ``name`` in each imported package whose version has it."""
    modules = map(sys.modules.get, (f"{package}.callbacks" for package in PACKAGES))
    return tuple(getattr(module, name) for module in modules if hasattr(module, name))


def _file_logger_class(logger: object) -> Any:
    """Return the class among ``FILE_LOGGERS`` that ``logger`` is an instance of, or None."""
    modules = filter(None, (sys.modules.get(f"{package}.loggers") for package in PACKAGES))
    classes = (getattr(module, name) for module in modules for name in FILE_LOGGERS)
    return next((kind for kind in classes if isinstance(logger, kind)), None)


def has_fixed_folder(logger: Any) -> bool:
    """Whether ``logger`` writes files, and will not look for an unused version when it opens."""
    return _file_logger_class(logger) is not None and getattr(logger, "_version", 0) is not None


def set_version(logger: Any, version: str) -> None:
    """Initialize a file logger again with another version, so the script's references follow."""
    kind = _file_logger_class(logger)
    kept = vars(logger)
    options = {name: kept[f"_{name}"] for name in FILE_LOGGERS[kind.__name__] if f"_{name}" in kept}
    options |= kept.get("_kwargs", {})
    kind.__init__(logger, logger.save_dir, name=logger.name, version=version, **options)


def train_loaders(trainer: Any) -> list[Any]:
    """Return the training loaders as a flat list."""
    return trainer.fit_loop._combined_loader.flattened


def set_train_loaders(trainer: Any, loaders: list[Any], *, shown: list[Any]) -> None:
    """Make the trainer read ``loaders``, while ``trainer.train_dataloader`` returns ``shown``."""
    combined = trainer.fit_loop._combined_loader
    combined.flattened = shown
    combined._flattened = loaders


def stop_workers(trainer: Any) -> None:
    """Shut down the loaders' persistent workers, which keep their original sampler."""
    trainer.fit_loop._combined_loader.reset()


def restart_loaders(trainer: Any) -> None:
    """Make new iterators, as at the start of an epoch."""
    iter(trainer.fit_loop._data_fetcher)


def make_last_batch(trainer: Any) -> None:
    """Mark the current batch as the last of its epoch, including in later checkpoints."""
    batches = trainer.fit_loop.epoch_loop.batch_progress
    _add(batches.current, trainer.num_training_batches - batches.current.ready)
    batches.is_last_batch = True


def skip_epoch(trainer: Any) -> None:
    """Increment the epoch number at the start of an epoch."""
    epochs = trainer.fit_loop.epoch_progress
    _add(epochs.total, 1)
    _add(epochs.current, 1)


def forget_batches(trainer: Any) -> None:
    """Reset the batch counter of a resumed epoch whose batch size has changed."""
    batches = trainer.fit_loop.epoch_loop.batch_progress
    done = trainer.num_training_batches if batches.is_last_batch else 0
    if math.isfinite(done):
        _add(batches.current, done - batches.current.ready)


def is_at_limit(trainer: Any, checkpoint: dict[str, Any]) -> bool:
    """Whether the checkpoint's counters leave the trainer no batch to train."""
    if "loops" not in checkpoint:
        return False
    loop = checkpoint["loops"]["fit_loop"]
    epochs = loop["epoch_progress"]["current"]
    is_last_batch = loop["epoch_loop.batch_progress"]["is_last_batch"]
    ended = max(epochs["processed"], epochs["ready"] if is_last_batch else 0)
    return 0 <= trainer.max_epochs <= ended or 0 <= trainer.max_steps <= checkpoint["global_step"]


def _add(counts: Any, amount: int) -> None:
    counts.ready += amount
    counts.started += amount
    counts.processed += amount
    counts.completed += amount


def savers(trainer: Any) -> list[Any]:
    """The trainer's ``ModelCheckpoint`` callbacks."""
    callbacks = trainer.checkpoint_callbacks
    return [callback for callback in callbacks if is_a(callback, "ModelCheckpoint")]


def has_saved(trainer: Any, saver: Any) -> bool:
    """Whether ``saver`` has saved the current step."""
    return saver._last_global_step_saved == trainer.global_step


def logging_step(trainer: Any) -> int:
    """The step that loggers use. ``global_step`` adds up the steps of all optimizers instead."""
    return trainer.fit_loop.epoch_loop._batches_that_stepped


def is_last_batch(trainer: Any) -> bool:
    """Whether ``fit`` trains no batch after this one."""
    last_epoch = trainer.current_epoch + 1 == trainer.max_epochs
    return _has_stopped(trainer) or (
        last_epoch and trainer.fit_loop.epoch_loop._num_ready_batches_reached()
    )


def raise_limits(trainer: Any) -> None:
    """After the last batch that ``max_steps`` or ``max_epochs`` allows, allow some more."""
    if 0 <= trainer.max_steps <= trainer.global_step:
        trainer.fit_loop.epoch_loop.max_steps = math.ceil(1.1 * trainer.global_step)
    if is_last_batch(trainer):
        trainer.fit_loop.max_epochs += 1


def is_inside_epoch(trainer: Any) -> bool:
    """Whether the training has stopped before the last batch of its epoch."""
    return _has_stopped(trainer) and not trainer.fit_loop.epoch_loop._num_ready_batches_reached()


def has_stopped_by_skipping(trainer: Any) -> bool:
    """Whether the training has stopped at a batch for which ``on_train_batch_start`` gave -1."""
    batches = trainer.fit_loop.epoch_loop.batch_progress.current
    return _has_stopped(trainer) and batches.started < batches.ready


def _has_stopped(trainer: Any) -> bool:
    is_asked = trainer.should_stop and trainer.fit_loop._can_stop_early
    return is_asked or 0 <= trainer.max_steps <= trainer.global_step


def saves_inside_epochs(trainer: Any, saver: Any) -> bool:
    """Whether ``saver`` saves by steps, by time or after validations, not at the ends of epochs."""
    return not (saver.every_n_epochs and saver._should_save_on_train_epoch_end(trainer))


def save_now(trainer: Any, saver: Any) -> None:
    """Save the latest checkpoints from within a batch, so that a resume trains the next batch.

    With Lightning's own counters, a resumed run could end the epoch without the validation metrics.
    """
    loop = trainer.fit_loop.epoch_loop
    metrics = saver._monitor_candidates(trainer)
    with _restoring_counters(trainer):
        # Count what Lightning would, up to the end of the epoch.
        if not trainer.validating:
            loop.batch_progress.increment_completed()
        if not loop._should_accumulate():
            loop._batches_that_stepped += 1
        loop.val_loop.batch_progress.reset()
        trainer.fit_loop.epoch_progress.increment_processed()
        _point_at_next_batch(trainer, is_inside=not loop._num_ready_batches_reached())
        _save(trainer, saver, metrics)


def save_last(trainer: Any, saver: Any, resume_at: ResumeAt) -> None:
    """Save the latest checkpoints, without touching those kept for their monitored metric.

    By now Lightning has counted an interrupted epoch as complete, so a resume would skip its
    remaining batches. The counters are therefore corrected for a ``saver`` that saves by steps.

    A ``saver`` that saves at the ends of epochs keeps Lightning's counters, as in its own files.
    With ``resume_at``, its file resumes at the next batch, or at the start of the current epoch.
    """
    with _restoring_counters(trainer):
        if resume_at == "batch" or saves_inside_epochs(trainer, saver):
            _point_at_next_batch(trainer, is_inside=is_inside_epoch(trainer))
        elif resume_at == "epoch":
            _point_at_epoch_start(trainer)
        _save(trainer, saver, saver._monitor_candidates(trainer))


def save_if_best(trainer: Any, saver: Any) -> None:
    """Let ``saver`` rank the last validation, unless it has already kept that model."""
    metrics = saver._monitor_candidates(trainer)
    value = metrics.get(saver.monitor)
    is_new = value is not None and float(value) not in map(float, saver.best_k_models.values())
    if trainer.strategy.reduce_boolean_decision(is_new, all=False):  # all ranks save, or none
        saver._save_topk_checkpoint(trainer, metrics)


def _save(trainer: Any, saver: Any, metrics: dict[str, Any]) -> None:
    if saver.monitor is None and saver.save_top_k != 0:
        saver._save_none_monitor_checkpoint(trainer, metrics)
    saver._save_last_checkpoint(trainer, metrics)


@contextmanager
def _restoring_counters(trainer: Any) -> Generator[None]:
    loop = trainer.fit_loop.epoch_loop
    progresses = trainer.fit_loop.epoch_progress, loop.batch_progress, loop.val_loop.batch_progress
    states = [progress.state_dict() for progress in progresses]
    logged = loop._batches_that_stepped
    try:
        yield
    finally:
        loop._batches_that_stepped = logged
        for progress, state in zip(progresses, states, strict=True):
            progress.load_state_dict(state)


def _point_at_epoch_start(trainer: Any) -> None:
    """Set the loop's counters so that a resumed ``fit`` restarts the interrupted epoch."""
    epochs = trainer.fit_loop.epoch_progress
    for counts in (epochs.total, epochs.current):
        done = max(counts.processed - 1, 0)
        counts.ready = done
        counts.started = done
        counts.processed = done
        counts.completed = done
    trainer.fit_loop.epoch_loop.batch_progress.reset_on_run()


def _point_at_next_batch(trainer: Any, *, is_inside: bool) -> None:
    """Set the loop's counters so that a resumed ``fit`` begins with the next batch."""
    epochs = trainer.fit_loop.epoch_progress
    for counts in (epochs.total, epochs.current):
        begun = counts.processed  # some resumes leave ``ready`` and ``started`` too low
        done = max(begun - 1, 0) if is_inside else begun
        counts.ready = begun
        counts.started = begun
        counts.processed = done
        counts.completed = done
    loop = trainer.fit_loop.epoch_loop
    if not is_inside:
        loop.batch_progress.reset_on_run()
    elif loop.batch_progress.current.completed and hasattr(loop, "restarted_on_train_batch_end"):
        # Count as ``on_train_batch_end`` does. Otherwise Lightning 2.5 repeats the batch's end.
        loop.batch_progress.total.completed -= 1
        loop.batch_progress.current.completed -= 1
        if not loop._should_accumulate():
            loop._batches_that_stepped -= 1
