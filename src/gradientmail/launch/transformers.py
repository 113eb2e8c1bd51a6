"""Gives a ``Trainer`` of transformers or TRL its callback. The import hook calls this module."""

from typing import Any

from gradientmail.integrations.transformers import GradientMailCallback
from gradientmail.launch import trainings


class _AddedCallback(GradientMailCallback):
    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        trainings.begin()
        super().on_train_begin(args, state, control, **kwargs)

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        super().on_train_end(args, state, control, **kwargs)
        trainings.end(self.stop_signal)


def add_callback(callback_handler: Any) -> None:
    """Add the callback to a trainer that begins its training, unless the trainer has one."""
    callbacks = callback_handler.callbacks
    if any(isinstance(callback, _AddedCallback) for callback in callbacks):
        return  # the trainer tries again, as after running out of memory
    if any(isinstance(callback, GradientMailCallback) for callback in callbacks):
        trainings.begin_with_own_callback()
    else:
        callback_handler.add_callback(trainings.make_callback(_AddedCallback))
