"""Makes ``load_best_model_at_end`` load the run's best model, which is the same on all nodes."""

from dataclasses import replace
from functools import partial
from typing import Any

from gradientmail.events.reporting import inform
from gradientmail.features.metrics.fields import Best
from gradientmail.integrations.common.best import Candidate, find_best, load_round, settle, warn
from gradientmail.integrations.common.trainer_session import TrainerSession
from gradientmail.integrations.transformers import internals
from gradientmail.integrations.transformers.checkpoints import exchanged_model
from gradientmail.integrations.transformers.saved import ask, has_best


def own_metric(args: Any) -> tuple[str, str] | None:
    """Return the name of ``metric_for_best_model`` in an evaluation, and "min" or "max"."""
    if not args.metric_for_best_model:
        return None
    name = "eval_" + args.metric_for_best_model.removeprefix("eval_")
    return name, "max" if args.greater_is_better else "min"


def load_best(trainer: Any, trainer_session: TrainerSession) -> None:
    """Replace the trainer's best checkpoint, which it has loaded, with the run's best state."""
    metric = own_metric(trainer.args)
    last = trainer_session.closed_at
    if metric is None or last is None:
        return
    candidate = ask(partial(find_best, trainer_session, *metric))
    if candidate is None:
        return
    try:
        best = _load(trainer, trainer_session, candidate)
    except Exception as error:  # the script's evaluation may raise anything
        warn(trainer_session, f"the run's best state cannot be loaded and evaluated ({error})")
        if ask(lambda: has_best(vars(trainer.state))):
            internals.load_best_model(trainer)
        else:
            load_round(last, exchanged_model(trainer), trainer_session, trainer.args.world_size)
        return
    trainer.state.best_metric = best.value
    if trainer.is_world_process_zero():
        inform(
            f"loaded the run's best model: the global weights of round {best.round}, with "
            f"{best.name} {best.value:.4g}"
        )


def _load(trainer: Any, trainer_session: TrainerSession, candidate: Candidate) -> Best:
    load = partial(
        load_round,
        model=exchanged_model(trainer),
        trainer_session=trainer_session,
        ranks=trainer.args.world_size,
    )
    best = candidate.best
    load(best.round)
    if candidate.is_settled:
        return best
    if (best.model, best.measured) != ("commit", best.round):  # the value is of local weights
        value = float(_evaluate_quietly(trainer)[best.name])
        best = replace(best, value=value, measured=best.round, model="commit")
    settled = ask(partial(settle, trainer_session, best, candidate.last))
    if settled.round != best.round:
        load(settled.round)
    return settled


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
