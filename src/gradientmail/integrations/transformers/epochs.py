"""Ends an epoch of transformers' ``Trainer`` whenever the nodes have read the data once."""

import math
from typing import Any

from gradientmail.session.job.progress import JobProgress


class TransformersEpochs:
    """Keeps ``state.epoch`` equal to the run's epoch during one ``train`` call."""

    def __init__(self, position: JobProgress, epoch_steps: int, state: Any) -> None:
        """``epoch_steps`` is the number of optimizer steps per epoch on one machine."""
        self._position = position
        self._epoch_steps = epoch_steps
        state.epoch = max(state.epoch or 0, position.step / epoch_steps)
        self._completed = math.floor(state.epoch)
        """The number of epochs that had ended before the current step."""

    def end_step(self, state: Any, control: Any) -> None:
        """Correct ``state.epoch``, and end the epoch if the run has reached the next one."""
        # The trainer has just set it from its own loop, which may be ahead after a checkpoint.
        epoch = max(state.epoch, self._position.step / self._epoch_steps)
        # The last epoch ends only when training does, so that it evaluates the merged model.
        last_epoch = math.ceil(self._position.last_step / self._epoch_steps) - 1
        completed = min(math.floor(epoch), last_epoch)
        if completed > self._completed:
            self._completed = completed
            control.should_epoch_stop = True
            epoch = float(math.floor(epoch))
        state.epoch = epoch
