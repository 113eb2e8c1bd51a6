"""Adds ``GradientMailCallback`` to a ``Trainer`` of transformers or TRL, for ``gradientmail run``.

The import hook in ``startup/sitecustomize.py`` calls this module.
"""

from functools import cache, wraps
from typing import Any

from gradientmail.errors import TrainingIncomplete
from gradientmail.integrations.launch import trainings
from gradientmail.integrations.launch.deepspeed import adapt_config
from gradientmail.integrations.transformers.callback import (
    GradientMailCallback,
    Trainer,
    offer_checkpoints,
)
from gradientmail.utils.tracebacks import PlainRefusals


class _AddedCallback(GradientMailCallback):
    """A ``GradientMailCallback`` that also tells ``gradientmail run`` of its start and end."""

    def __init__(self, *, stop_on: list[int], **arguments: Any) -> None:
        super().__init__(stop_on=stop_on, **arguments)
        self._stop_on = stop_on

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        trainings.begin(self._stop_on)
        super().on_train_begin(args, state, control, **kwargs)

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        try:
            super().on_train_end(args, state, control, **kwargs)
        except TrainingIncomplete as failure:
            trainings.fail_later(failure)
        trainings.end(self.stop_signal, is_stopped=self.is_stopped)


def adapt_arguments(args: Any) -> None:
    """Adapt or refuse the configuration of DeepSpeed in ``TrainingArguments``, if they have one."""
    if args.deepspeed_plugin is not None:
        adapt_config(args.deepspeed_plugin.deepspeed_config, args.process_index, args.world_size)


@cache
def add_callback_early() -> None:
    """Wrap ``Trainer.train``, so that a trainer has its callback before its checkpoint."""
    offer_checkpoints()
    method = Trainer.train

    @PlainRefusals()
    @wraps(method)
    def train(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        callbacks = trainer.callback_handler.callbacks
        if not any(isinstance(callback, GradientMailCallback) for callback in callbacks):
            adapt_arguments(trainer.args)  # they may be older than the import hook's wrapper
            add_callback(trainer.callback_handler)
        return method(trainer, *args, **kwargs)

    Trainer.train = train  # type: ignore[method-assign, bad-assignment]


def add_callback(callback_handler: Any) -> None:
    """Add the callback to a trainer that begins its training, unless the trainer has one."""
    callbacks = callback_handler.callbacks
    if not any(isinstance(callback, GradientMailCallback) for callback in callbacks):
        callback_handler.add_callback(
            trainings.make_callback(_AddedCallback, trainings.stop_signals())
        )
