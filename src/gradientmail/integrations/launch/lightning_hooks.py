"""Adds ``GradientMailCallback`` to a Lightning ``Trainer`` under ``gradientmail run``."""

from contextlib import ExitStack
from typing import Any

from gradientmail.errors import TrainingIncomplete
from gradientmail.integrations.launch import trainings
from gradientmail.integrations.launch.deepspeed import adapt_config
from gradientmail.integrations.lightning_trainer.hooks import uses_deepspeed
from gradientmail.integrations.lightning_trainer.loggers import BeforeFit


class LaunchHooks(BeforeFit):
    """A Lightning callback that adds ``GradientMailCallback``, unless the trainer has one.

    An entry point cannot decide that, since it sees neither the trainer nor the module.
    """

    def __init__(self, callback_class: type) -> None:
        super().__init__()
        self._callback_class = callback_class
        self._added: Any = None
        self._stop_on: list[int] = []
        self._has_joined = False

    def before_fit(self, trainer: Any, undo: ExitStack) -> None:
        """Act for the callback that ``setup`` will add."""
        if not any(isinstance(callback, self._callback_class) for callback in trainer.callbacks):
            trainings.make_callback(self._callback_class, []).before_fit(trainer, undo)

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        """Add the callback after this one, before the trainer loads its checkpoint."""
        self._has_joined = False
        if any(isinstance(callback, self._callback_class) for callback in trainer.callbacks):
            return
        if stage == "fit" and uses_deepspeed(trainer):
            adapt_config(trainer.strategy.config, trainer.global_rank, trainer.world_size)
        self._stop_on = trainings.stop_signals()
        self._added = trainings.make_callback(self._callback_class, self._stop_on)
        callbacks = list(trainer.callbacks)  # the trainer is iterating over its own list
        callbacks.insert(callbacks.index(self) + 1, self._added)
        trainer.callbacks = callbacks
        self._added.setup(trainer, pl_module, stage)

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        """Refuse a second training before it resumes from the checkpoint of the first."""
        if self._added is not None and not trainer.fast_dev_run:
            trainings.refuse_second()

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        """Record that the trainer joins. A ``fast_dev_run`` does not."""
        if self._added is not None and not trainer.fast_dev_run:
            trainings.begin(self._stop_on)
            self._has_joined = True

    def on_fit_end(self, trainer: Any, pl_module: Any) -> None:
        """Record the end of the training, now that every checkpoint is saved."""
        if self._has_joined:
            try:
                self._added.on_fit_end(trainer, pl_module)  # before the trainer calls it
            except TrainingIncomplete as failure:
                trainings.fail_later(failure)
            trainings.end(self._added.stop_signal, is_stopped=self._added.is_stopped)
