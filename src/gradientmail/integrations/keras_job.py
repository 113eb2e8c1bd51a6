"""Describes the job of Keras's ``fit``, so that the run can compare it with that of other nodes."""

from collections.abc import Callable
from typing import Any

import keras

from gradientmail.features.admission.jobs import Job
from gradientmail.features.admission.settings import declared_by, settings_of
from gradientmail.session.job.plan import JobPlan

DESCRIBED_AT = (0.1, 0.5, 0.9)
"""A job is identified by its ``learning_rate`` at these values of the run's progress."""
MAY_DIFFER = ("name", "gradient_accumulation_steps", "loss_scale_factor")
"""The optimizer's arguments that may differ between the machines of one job."""


def job_of(
    optimizer: Any,
    learning_rate: Callable[[float], Any] | None,
    plan: JobPlan,
    *,
    accumulation: int,
    own_batches: int | None,
) -> Job:
    """Describe the optimizer and the learning rate.

    ``own_batches`` are those that this ``fit`` has trained on; None if it resumes in a later epoch.
    """
    settings = {"optimizer": type(optimizer).__name__}
    config = _initial_config(optimizer, own_batches)
    if learning_rate is not None:
        config.pop("learning_rate", None)
        for progress in DESCRIBED_AT:  # in as many digits as machines agree on
            rate = float(learning_rate(progress))
            settings[f"learning_rate.{100 * progress:.0f}"] = f"{rate:.3g}"
    settings |= settings_of("optimizer", config, declared_by(type(optimizer)), MAY_DIFFER)
    batching = (plan.step_samples // accumulation, accumulation, 1) if plan.step_samples else ()
    return Job(epochs=plan.epochs, settings=settings, batching=batching)


def _initial_config(optimizer: Any, own_batches: int | None) -> dict[str, Any]:
    """Return the optimizer's configuration; empty if earlier training may have changed it."""
    if optimizer is None or own_batches is None:
        return {}
    if keras.ops.convert_to_numpy(optimizer.iterations) > own_batches:
        return {}
    try:
        return optimizer.get_config()
    except Exception:  # the script's own optimizer or schedule need not have one
        return {}
