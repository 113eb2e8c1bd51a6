"""Makes Lightning's ``ModelCheckpoint`` save once more, after the commit has arrived.

By then Lightning has counted the epoch as complete, even if it was broken off. A resume from such
a file would skip batches. So the file gets the position that the loop had at its last batch.
"""

from typing import Any

type Position = list[dict[str, int]]
"""The counters that tell a resumed ``fit`` where to go on."""


def _counters(trainer: Any) -> list[tuple[object, tuple[str, ...]]]:
    loop, counts = trainer.fit_loop.epoch_loop, ("ready", "started", "processed", "completed")
    epochs, batches = trainer.fit_loop.epoch_progress, loop.batch_progress
    return [
        *((one, counts) for one in (epochs.total, epochs.current, batches.total, batches.current)),
        (batches, ("is_last_batch",)),
        (loop, ("_batches_that_stepped",)),
    ]


def position_of(trainer: Any) -> Position:
    """Where the trainer's loop is now."""
    return [{name: getattr(one, name) for name in names} for one, names in _counters(trainer)]


def _move(trainer: Any, position: Position) -> None:
    for (one, _), values in zip(_counters(trainer), position, strict=True):
        vars(one).update(values)


def save_last(trainer: Any, saver: Any, last_batch: Position) -> None:
    """Save the latest checkpoints again. Those kept for their monitored metric are left alone.

    A ``saver`` that saves at the ends of epochs keeps Lightning's position, as its own files do.
    """
    now = position_of(trainer)
    try:
        if not (saver.every_n_epochs and saver._should_save_on_train_epoch_end(trainer)):
            _move(trainer, last_batch)
        metrics = saver._monitor_candidates(trainer)
        if saver.monitor is None and saver.save_top_k != 0:
            saver._save_none_monitor_checkpoint(trainer, metrics)
        saver._save_last_checkpoint(trainer, metrics)
    finally:
        _move(trainer, now)
