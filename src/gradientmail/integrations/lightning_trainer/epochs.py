"""Ends an epoch of Lightning's ``Trainer`` whenever all nodes together have read the data once."""

import math
import sys
from contextlib import ExitStack
from typing import Any

from gradientmail.integrations.lightning_trainer import internals
from gradientmail.session.job.progress import JobProgress


class LightningEpochs:
    """Keeps ``current_epoch``, and the validations within an epoch, in sync with the run."""

    def __init__(self, trainer: Any, position: JobProgress) -> None:
        self._trainer = trainer
        self._position = position
        self._accumulation = trainer.accumulate_grad_batches
        """The planned batches per step. A callback may change the trainer's value later."""
        self._first_step = trainer.current_epoch * self._epoch_steps()
        """The run's step at which the current epoch starts."""
        self._run_batches = 0
        """The number of batches of the current epoch that all nodes have trained on."""
        self._undo = ExitStack()

    def skip_missed_epochs(self, callback: object) -> None:
        """Advance to the run's epoch. Call it from the ``on_train_epoch_start`` of ``callback``.

        The epoch-start hooks run for every skipped epoch, because one of them may unfreeze layers
        in a specific epoch. The epoch-end hooks do not run: they expect the epoch's batches, and
        would use up early stopping's patience.
        """
        trainer = self._trainer
        if trainer.fit_loop.restarting:
            return  # the checkpoint's count of batches belongs to this epoch, so it must end first
        module = trainer.lightning_module
        place = trainer.callbacks.index(callback)
        while self._ends_by(self._position.step):
            for later in trainer.callbacks[place + 1 :]:
                later.on_train_epoch_start(trainer, module)
            module.on_train_epoch_start()
            self.end_epoch()
            internals.skip_epoch(trainer)
            trainer.fit_loop.setup_data()  # makes new loaders only if the trainer reloads them
            for earlier in trainer.callbacks[:place]:
                earlier.on_train_epoch_start(trainer, module)

    def begin_batch(self, index: int) -> None:
        """Decide whether the epoch ends after this batch, and whether a validation follows it.

        This cannot wait for the step: schedulers and ``training_step`` ask for ``is_last_batch``.
        """
        trainer = self._trainer
        before = max(self._run_batches, index)
        after = max(self._run_batches, index + 1)
        if (index + 1) % trainer.accumulate_grad_batches == 0:  # else gradients are pending
            step = self._position.step + 1
            if self._ends_by(step):
                internals.make_last_batch(trainer)
                after = trainer.num_training_batches
            else:
                batches = int(step - self._first_step) * self._accumulation
                after = max(after, min(batches, trainer.num_training_batches - 1))
        self._run_batches = after
        self._validate_if_due(before, after)

    def end_epoch(self) -> None:
        """Advance to the start of the next epoch, which may have a different length."""
        self.restore_interval()
        self._first_step += self._epoch_steps()
        self._run_batches = 0

    def restore_interval(self) -> None:
        """Restore the trainer's own validation interval."""
        self._undo.close()

    def _epoch_steps(self) -> int:
        return math.ceil(self._trainer.num_training_batches / self._accumulation)

    def _ends_by(self, step: float) -> bool:
        """Whether the current epoch is over at ``step``. The last one ends only with training."""
        end = self._first_step + self._epoch_steps()
        is_last = self._trainer.current_epoch + 1 == self._trainer.max_epochs
        return end <= step and end < self._position.last_step and not is_last

    def _validate_if_due(self, batches_before: int, batches_after: int) -> None:
        """Trigger a validation if one machine would validate between these two batch counts."""
        self.restore_interval()
        trainer = self._trainer
        interval = trainer.val_check_batch
        if interval is None or trainer.check_val_every_n_epoch is None:
            return  # it validates by time or by its own batches, whatever the epoch
        is_due = batches_after // interval > batches_before // interval
        self._undo.callback(setattr, trainer, "val_check_batch", interval)
        trainer.val_check_batch = 1 if is_due else sys.maxsize
