"""Passes a trainer's evaluations to the run, and the run's progress to the trainer's terminal."""

import logging
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from gradientmail.events import Event, TrainingProgress
from gradientmail.events.reporting import is_printing, logger
from gradientmail.events.terminal import write_line
from gradientmail.features.metrics.fields import MOST_METRICS, is_metric
from gradientmail.session.session import Session


def pass_evaluation(session: Session | None, metrics: Mapping[str, Any], first: str = "") -> None:
    """Store a trainer's scalar metrics in the run: ``first``, the losses, and the others.

    Does nothing after a stop signal: time is short, and the evaluation may have been interrupted.
    """
    if session is None or session.stop_signal:
        return
    numbers: dict[str, float] = {}
    for name in sorted(metrics, key=lambda name: (name != first, "loss" not in name)):
        if is_metric(name) and len(numbers) < MOST_METRICS - 1:
            with suppress(TypeError, ValueError, RuntimeError):  # it is not one number
                numbers[name] = float(metrics[name])
    session.log_evaluation(numbers)


def show_progress(event: Event) -> None:
    """Print the run's progress, for a trainer whose own progress bar cannot follow the run."""
    if isinstance(event, TrainingProgress) and event.done:
        is_told = is_printing() or logger.isEnabledFor(logging.INFO)
        if not is_told:
            write_line(event.summary)
