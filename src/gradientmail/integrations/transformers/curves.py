"""Makes what the ``Trainer`` of transformers logs describe the run, and not only this node."""

import copy
from collections.abc import Generator, Iterable
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from transformers.integrations import (
    INTEGRATION_TO_CALLBACK,
    TensorBoardCallback,
    integration_utils,
)

from gradientmail.events.reporting import logger
from gradientmail.events.spelling import as_user_writes
from gradientmail.integrations.common.log_claims import suffix_for
from gradientmail.integrations.common.options import CallbackOptions
from gradientmail.integrations.common.run_position import RunPosition
from gradientmail.integrations.common.wrapping import Method, wrap

TOTALS = ("num_input_tokens_seen", "total_flos", "num_tokens", "eval_num_tokens")
"""The logged entries that add up over a node's steps."""
LOGGERS = tuple(INTEGRATION_TO_CALLBACK.values())
"""The callbacks of ``report_to``, which plot against ``state.global_step``."""


def separate_logs(trainer: Any, arguments: CallbackOptions, undo: ExitStack) -> None:
    """Before training, give TensorBoard a subfolder if another node has its folder."""
    if not (arguments.manage_outputs and trainer.is_world_process_zero()):
        return
    node = arguments.session.get("learner_id")
    callbacks = trainer.callback_handler.callbacks
    for callback in callbacks:
        if isinstance(callback, TensorBoardCallback):
            owner = callback if hasattr(callback, "logging_dir") else trainer.args  # in version 4
            folder = owner.logging_dir
            folder = folder or f"{trainer.args.output_dir}/{integration_utils.default_logdir()}"
            suffix = suffix_for(folder, "", arguments.mailbox, node, undo)
            owner.logging_dir = f"{folder}/{suffix}" if suffix else folder
    if any(isinstance(each, LOGGERS) for each in callbacks):
        logger.info(as_user_writes("the loggers get the run's step, unless manage_outputs=False"))


@contextmanager
def as_of_run(
    position: RunPosition, callbacks: Iterable[Any], state: Any, logs: dict[str, Any]
) -> Generator[None]:
    """While the trainer's callbacks get ``logs``, add the run's position and totals to them.

    A total is an estimate: the node's own, times the run's steps for each of the node's. Only the
    loggers see the run's step as ``global_step``, by which the trainer also saves and resumes.
    """
    step = position.step(state.global_step)
    totals = {
        name: type(logs[name])(getattr(state, name, logs[name]) * step / state.global_step)
        for name in TOTALS
        if name in logs and step > state.global_step > 0
    }
    added = position.metrics(state.global_step)
    logs.update(totals | added)
    if state.log_history:
        state.log_history[-1].update(totals | added)
    with ExitStack() as undo:
        for callback in callbacks:
            if isinstance(callback, LOGGERS):
                wrap(callback, "on_log", partial(_log_at, step), undo)
        yield
    if "train_loss" in logs:  # ``train`` returns this dict, which ``on_log`` has shortened
        logs.update(added)


def _log_at(step: int, method: Method, args: Any, state: Any, *more: Any, **kwargs: Any) -> Any:
    state = copy.copy(state)
    state.global_step = step
    return method(args, state, *more, **kwargs)
