"""Makes Lightning's ``ModelCheckpoint`` save once more, after the commit has arrived.

By then Lightning has counted the epoch as complete even if it was broken off, and has not begun the
next one. A resume from such a file may skip an epoch's batches. So the file gets other counters.
"""

from typing import Any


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


def save_last(trainer: Any, saver: Any, *, before_epoch: bool) -> None:
    """Save the latest checkpoints again. Those kept for their monitored metric are left alone.

    A ``saver`` that saves at the ends of epochs keeps Lightning's counters, as its own files do.
    With ``before_epoch``, its file resumes at the start of the current epoch instead.
    """
    loop = trainer.fit_loop.epoch_loop
    progresses = trainer.fit_loop.epoch_progress, loop.batch_progress
    states, logged = [one.state_dict() for one in progresses], loop._batches_that_stepped
    try:
        if saves_inside_epochs(trainer, saver):
            _point_at_next_batch(trainer)
        elif before_epoch:
            _point_at_epoch_start(trainer)
        metrics = saver._monitor_candidates(trainer)
        if saver.monitor is None and saver.save_top_k != 0:
            saver._save_none_monitor_checkpoint(trainer, metrics)
        saver._save_last_checkpoint(trainer, metrics)
    finally:
        loop._batches_that_stepped = logged
        for one, state in zip(progresses, states, strict=True):
            one.load_state_dict(state)


def _point_at_epoch_start(trainer: Any) -> None:
    """Set the loop's counters so that a resumed ``fit`` begins the broken-off epoch again."""
    epochs = trainer.fit_loop.epoch_progress
    for counts in (epochs.total, epochs.current):
        done = max(counts.processed - 1, 0)
        counts.ready = counts.started = counts.processed = counts.completed = done
    trainer.fit_loop.epoch_loop.batch_progress.reset_on_run()


def _point_at_next_batch(trainer: Any) -> None:
    """Set the loop's counters so that a resumed ``fit`` begins with the next batch."""
    epochs, is_inside = trainer.fit_loop.epoch_progress, is_inside_epoch(trainer)
    for counts in (epochs.total, epochs.current):
        counts.ready = counts.started = counts.processed  # some resumes leave these too low
        counts.processed = counts.completed = max(counts.processed - is_inside, 0)
    loop = trainer.fit_loop.epoch_loop
    if not is_inside:
        loop.batch_progress.reset_on_run()
    elif loop.batch_progress.current.completed and hasattr(loop, "restarted_on_train_batch_end"):
        # Count as ``on_train_batch_end`` does. Otherwise Lightning 2.5 repeats the batch's end.
        loop.batch_progress.total.completed -= 1
        loop.batch_progress.current.completed -= 1
        loop._batches_that_stepped -= not loop._should_accumulate()
