"""Makes ``best_model_path`` lead to the run's best model, which is the same on all nodes."""

from pathlib import Path
from typing import Any

import torch

from gradientmail.errors import GradientMailError
from gradientmail.events.reporting import inform
from gradientmail.features.metrics.fields import Best, is_metric
from gradientmail.integrations.common.best import find_best, load_round, settle, warn
from gradientmail.integrations.common.trainer_session import TrainerSession
from gradientmail.integrations.lightning_trainer import internals

COUNTERS = ("step", "epoch", "global_step")
"""A ``ModelCheckpoint`` monitors these to keep the latest files, not the best."""


def ranking_saver(trainer: Any) -> Any:
    """Return the first ``ModelCheckpoint`` that monitors a metric, or None."""
    savers = (saver for saver in internals.savers(trainer) if is_metric(saver.monitor or ""))
    return next((saver for saver in savers if saver.monitor not in COUNTERS), None)


def save_best(trainer: Any, model: Any, trainer_session: TrainerSession) -> None:
    """Save the run's best state as the best checkpoint. The model keeps the final weights."""
    saver = ranking_saver(trainer)
    last = trainer_session.closed_at
    is_local = saver is not None and saver.best_model_path and "://" not in str(saver.dirpath)
    # An average of weights is what the trainer validates and saves, and the run does not hold it.
    averages = any(internals.is_a(callback, "WeightAveraging") for callback in trainer.callbacks)
    if not is_local or last is None or averages or not trainer.enable_validation:
        return
    chosen = _choose(trainer_session, saver) if trainer.is_global_zero else None
    if (chosen := trainer.strategy.broadcast(chosen)) is None:
        return
    best, path, is_saved = chosen
    if not is_saved:
        try:
            load_round(best.round, model, trainer_session, trainer.world_size)
            trainer.save_checkpoint(path, weights_only=saver.save_weights_only)
        except (GradientMailError, OSError) as error:
            warn(trainer_session, f"the run's best state cannot be saved ({error})")
            return
        finally:
            load_round(last, model, trainer_session, trainer.world_size)
    saver.best_model_path = str(path)
    saver.best_model_score = torch.tensor(best.value).to(saver.best_model_score)
    if trainer.is_global_zero:
        inform(f"the run's best model, the global weights of round {best.round}, is in {path}")


def _choose(trainer_session: TrainerSession, saver: Any) -> tuple[Best, Path, bool] | None:
    """Return the best state, its file, and whether that exists. None leaves the saver as it is."""
    candidate = find_best(trainer_session, saver.monitor, saver.mode)
    # While other nodes train on, the run deletes the weights that the model must get back.
    if candidate is None or candidate.last != trainer_session.closed_at:
        return None
    best = settle(trainer_session, candidate.best, candidate.last)
    is_final = best.round == best.measured == candidate.last and best.model == "commit"
    if is_final and float(saver.best_model_score) == best.value:
        return None
    name = f"best-round={best.round}-run={candidate.run_id[:8]}{saver.FILE_EXTENSION}"
    path = Path(saver.dirpath, name)
    return best, path, path.exists()
