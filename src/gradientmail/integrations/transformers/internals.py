"""All uses of transformers' private API, and checks that it is still there.

``Trainer`` has no public way to tell a callback its trainer or its checkpoint, to take batches from
it, to call it before a checkpoint is written, to load the best checkpoint again, or to begin its
logs at another step. Nor does a model tell under which names it is saved.
"""

import inspect
import traceback
from typing import Any

import transformers

from gradientmail.events import Callback, FeatureOff
from gradientmail.utils.private_names import find_missing, require

TESTED = "4.51 to 5.27"
GET_BATCH_SAMPLES = "get_batch_samples"
SAVE_CHECKPOINT = "_save_checkpoint"
LOAD_BEST_MODEL = "_load_best_model"
LOG_BASELINES = {
    "_globalstep_last_logged": ("global_step", (4, 51)),
    "_initial_global_step": ("global_step", (5, 27)),
    "_initial_num_input_tokens_seen": ("num_input_tokens_seen", (5, 27)),
}
"""Maps each logging baseline to its ``TrainerState`` field, and a version known to have it."""


def calling_trainer(kind: type) -> tuple[Any, str | None]:
    """Find the calling trainer on the stack; return it and the checkpoint that it resumes from."""
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        names = frame.f_locals
        if isinstance(names.get("self"), kind) and "resume_from_checkpoint" in names:
            return names["self"], names["resume_from_checkpoint"]
    raise RuntimeError(
        "GradientMailCallback needs the training loop of transformers' Trainer; in another loop, "
        "use gradientmail.Session"
    )


def check(trainer: Any) -> None:
    """Raise ``GradientMailError`` if the trainer lacks a method that the callback always needs."""
    require(trainer, [GET_BATCH_SAMPLES, SAVE_CHECKPOINT], "transformers", TESTED)


def can_resume(trainer: Any, emit: Callback) -> bool:
    """Whether ``reset_log_baselines`` works. If not, warn."""
    version = tuple(map(int, transformers.__version__.split(".")[:2]))
    names = [name for name, (_, since) in LOG_BASELINES.items() if version >= since]
    return _has(trainer, names, "automatic resuming", emit)


def can_load_best(trainer: Any, emit: Callback) -> bool:
    """Whether ``load_best_model`` works. If not, warn."""
    return _has(trainer, [LOAD_BEST_MODEL], "loading the best model of other nodes", emit)


def _has(trainer: Any, names: list[str], feature: str, emit: Callback) -> bool:
    if missing := find_missing(trainer, names, "transformers", TESTED):
        emit(FeatureOff(subject=feature, detail=f"{feature} is turned off", advice=missing))
    return not missing


def reset_log_baselines(trainer: Any) -> None:
    """Let the logged loss and throughput count from the trainer's present state."""
    for name, (field, _) in LOG_BASELINES.items():
        setattr(trainer, name, getattr(trainer.state, field))


def load_best_model(trainer: Any) -> None:
    """Load ``trainer.state.best_model_checkpoint``."""
    getattr(trainer, LOAD_BEST_MODEL)()


def as_saved(model: Any, tensors: dict[str, Any]) -> dict[str, Any]:
    """Return ``tensors`` as ``save_pretrained`` would rename and convert them, if that is known."""
    try:
        from transformers.core_model_loading import revert_weight_conversion

        return revert_weight_conversion(model, dict(tensors))
    except Exception:  # version 4 has none, and a conversion may need other tensors, or values
        return tensors
