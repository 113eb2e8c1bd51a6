"""Gives a Lightning trainer's loggers a folder of the node's own, and the run's step."""

import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import cache, partial, wraps
from typing import Any

from gradientmail.events.reporting import logger as log
from gradientmail.events.spelling import as_user_writes
from gradientmail.integrations.common.log_claims import suffix_for
from gradientmail.integrations.common.options import CallbackOptions
from gradientmail.integrations.common.run_position import RunPosition
from gradientmail.integrations.common.wrapping import Method, wrap
from gradientmail.integrations.lightning_trainer import internals
from gradientmail.utils.tracebacks import PlainRefusals


class BeforeFit:
    """A callback that acts before ``Trainer.fit`` opens the loggers, which precedes every hook."""

    def __init__(self) -> None:
        for package in filter(None, map(sys.modules.get, internals.PACKAGES)):
            _wrap_fit(package.Trainer)

    def before_fit(self, trainer: Any, undo: ExitStack) -> None:
        """Prepare the trainer. ``undo`` closes when ``fit`` ends."""
        raise NotImplementedError


@cache
def _wrap_fit(trainer_class: Any) -> None:
    """A trainer without our callback is not affected."""
    method = trainer_class.fit

    @PlainRefusals()
    @wraps(method)
    def fit(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        with ExitStack() as undo:
            for callback in trainer.callbacks:
                if isinstance(callback, BeforeFit):
                    callback.before_fit(trainer, undo)
            return method(trainer, *args, **kwargs)

    trainer_class.fit = fit


def separate_logs(trainer: Any, arguments: CallbackOptions, undo: ExitStack) -> None:
    """Give each file logger another version if its script names one that another node has."""
    if not (arguments.manage_outputs and trainer.is_global_zero):
        return
    node = arguments.session.get("learner_id")
    for logger in filter(internals.has_fixed_folder, trainer.loggers):
        version = logger.version if isinstance(logger.version, str) else f"version_{logger.version}"
        if suffix := suffix_for(logger.root_dir, version, arguments.mailbox, node, undo):
            internals.set_version(logger, version + suffix)


class LightningCurves:
    """Moves what a trainer logs at its own step to the run's step, and adds the run's position."""

    def __init__(self, trainer: Any, position: RunPosition) -> None:
        self._position = position
        self._own_step = internals.logging_step(trainer)
        if trainer.loggers and trainer.is_global_zero:
            log.info(as_user_writes("the loggers get the run's step, unless manage_outputs=False"))

    def end_step(self, trainer: Any) -> None:
        """Note an optimizer step, which Lightning counts only after it has logged the batch."""
        self._own_step = internals.logging_step(trainer) + 1

    def follow(self, trainer: Any, undo: ExitStack) -> None:
        """Wrap the trainer's loggers until ``undo`` closes."""
        for logger in trainer.loggers:
            log_metrics = partial(self._log, partial(internals.logging_step, trainer))
            wrap(logger, "log_metrics", log_metrics, undo)

    def _log(
        self,
        trainers_step: Callable[[], int],
        method: Method,
        metrics: Mapping[str, Any],
        step: int | None = None,
        **kwargs: Any,
    ) -> Any:
        own = self._own_step
        if step is not None and step == trainers_step():  # else the script has its own axis
            step += self._position.step(own) - own
        return method({**metrics, **self._position.metrics(own)}, step, **kwargs)
