"""Extends ``load_best_model_at_end`` to other nodes' checkpoints, and to the run's best commit."""

from contextlib import suppress
from functools import partial
from typing import Any

import torch.distributed as dist

from gradientmail.errors import GradientMailError
from gradientmail.events import CheckpointCaution
from gradientmail.events.reporting import inform
from gradientmail.events.spelling import as_user_writes
from gradientmail.exchange.records import Best
from gradientmail.integrations.common.trainer_session import TrainerSession
from gradientmail.integrations.transformers import internals
from gradientmail.integrations.transformers.checkpoints import (
    TransformersCheckpoints,
    exchanged_model,
)
from gradientmail.integrations.transformers.saved import BEST, ask, has_best
from gradientmail.session.align import align_to
from gradientmail.session.lookup import read_run


def load_best(
    trainer: Any, checkpoints: TransformersCheckpoints, trainer_session: TrainerSession
) -> None:
    """Replace the trainer's best model with a better one from the same stage, if there is one."""
    if checkpoints.is_later_stage:
        return
    _load_best_in_folder(trainer, checkpoints, trainer_session)
    best = ask(partial(_earlier_best, trainer_session))
    if best is None:
        return
    metric = "eval_" + trainer.args.metric_for_best_model.removeprefix("eval_")
    own = trainer.state.best_metric
    is_comparable = metric == best.name and own is not None
    is_missed = _beats_own(trainer, best.value) if is_comparable else not checkpoints.had_best
    if not is_missed:
        return
    can_try = (
        is_comparable
        and trainer_session.arguments.resume
        and ask(lambda: has_best(vars(trainer.state)))
    )
    if not (can_try and _try_state(trainer, trainer_session, best)):
        detail = (
            "load_best_model_at_end chose among this node's checkpoints. The run had "
            f"{best.name} {best.value:.4g} at round {best.measured}"
        )
        _warn(trainer_session, detail, "To get that model, use gradientmail export URL OUT --best")


def _warn(trainer_session: TrainerSession, detail: str, advice: str) -> None:
    trainer_session.emit(CheckpointCaution(subject="best model", detail=detail, advice=advice))


def _beats_own(trainer: Any, value: float) -> bool:
    own = trainer.state.best_metric
    return value > own if trainer.args.greater_is_better else value < own


def _load_best_in_folder(
    trainer: Any, checkpoints: TransformersCheckpoints, trainer_session: TrainerSession
) -> None:
    """Load the best checkpoint of all nodes in a shared folder, since all save to one place."""
    for best in ask(partial(_better_ones, trainer, checkpoints)):
        vars(trainer.state).update(best)
        try:
            internals.load_best_model(trainer)
        except Exception:  # it may raise anything if its node deletes the checkpoint meanwhile
            _warn(
                trainer_session,
                f"{best['best_model_checkpoint']} cannot be loaded",
                "Trying the next best",
            )
        else:
            return


def _better_ones(trainer: Any, checkpoints: TransformersCheckpoints) -> list[dict[str, Any]]:
    """Return the ``BEST`` fields of all nodes, best first; empty if this node has the best."""
    own = vars(trainer.state)
    sign = -1 if trainer.args.greater_is_better else 1
    states = [own, *(saved.state for saved in checkpoints.of_other_nodes())]
    ranked = sorted(filter(has_best, states), key=lambda state: sign * state["best_metric"])
    if not ranked or ranked[0] is own:
        return []
    return [{name: state[name] for name in BEST} for state in ranked]


def _earlier_best(trainer_session: TrainerSession) -> Best | None:
    """Return the run's best state if it was evaluated before this node joined."""
    last = trainer_session.closed_at
    if last is None or trainer_session.joined_at < 0 or trainer_session.is_stage:
        return None
    with suppress(GradientMailError, OSError):
        record = read_run(trainer_session.arguments.mailbox, lambda exchange: exchange.round(last))
        best = record.best if record else None
        if best is not None and 0 <= best.measured <= trainer_session.joined_at:
            return best
    return None


def _try_state(trainer: Any, trainer_session: TrainerSession, best: Best) -> bool:
    """Load the run's best model and keep it if it is better. Return False if that fails.

    It is evaluated again here, because the recorded metric is for another node's local model and
    data.
    """
    arguments = trainer_session.arguments
    own = trainer.state.best_metric
    all_ranks = dist.group.WORLD if trainer.args.world_size > 1 else None
    try:
        align_to(
            best.round,
            exchanged_model(trainer),
            arguments.mailbox,
            buffers=arguments.session.get("buffers"),
            group=arguments.session.get("group", all_ranks),
        )
        value = _evaluate_quietly(trainer)[best.name]
    except Exception as error:  # the script's evaluation may raise anything
        detail = f"the run's best state cannot be loaded and evaluated ({error})"
        _warn(trainer_session, detail, "The trainer keeps its best checkpoint")
        internals.load_best_model(trainer)
        return False
    if not _beats_own(trainer, value):
        internals.load_best_model(trainer)
    elif trainer.is_world_process_zero():
        inform(
            f"loaded the run's best state, of round {best.round}: its {best.name} is {value:.4g}, "
            f"and that of {trainer.state.best_model_checkpoint} is {own:.4g}. "
            + as_user_writes("resume=False keeps the checkpoint")
        )
    return True


def _evaluate_quietly(trainer: Any) -> dict[str, float]:
    """Evaluate without calling the callbacks or logging, because training has already ended."""
    callbacks = trainer.callback_handler.callbacks
    logged = len(trainer.state.log_history)
    trainer.callback_handler.callbacks = list[Any]()
    try:
        return trainer.evaluate()
    finally:
        trainer.callback_handler.callbacks = callbacks
        del trainer.state.log_history[logged:]
