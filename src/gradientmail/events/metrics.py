"""Callbacks that turn events into curves: TensorBoard, Weights & Biases, a JSON-lines file."""

import json
import logging
import math
import time
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

from gradientmail.events.base import Callback, Event
from gradientmail.events.lifecycle import (
    Aligned,
    Closed,
    RoundSeen,
    SnapshotPublished,
    TrainingProgress,
)

PREFIX = "gradientmail/"
ROUND = f"{PREFIX}round"


def metrics_of(event: Event) -> dict[str, float]:
    """The event's metrics by name; the key ``ROUND`` holds its round. Most events have none."""
    numbers: dict[str, float | None]
    match event:
        case RoundSeen():
            numbers = {
                "learners": len(event.learners),
                "loss": event.loss,
                "cosine": event.cosine,
            }
        case SnapshotPublished():
            numbers = {"upload_bytes": event.nbytes, "upload_seconds": event.seconds}
        case Aligned():
            numbers = {"late_steps": event.steps_replaced}
        case TrainingProgress():
            numbers = {
                "samples_per_second": event.samples_per_second,
                "exchange_share": event.exchange_share,
            }
        case _:
            return {}
    known = {PREFIX + name: value for name, value in numbers.items() if value is not None}
    return {ROUND: event.round, **known}


def to_tensorboard(writer: Any) -> Callback:
    """A callback that adds the run's metrics to a ``SummaryWriter``, with the round as the step.

    It flushes the writer when the session ends, and leaves it open.
    """
    if not hasattr(writer, "add_scalar"):
        raise TypeError(f"to_tensorboard takes a SummaryWriter(folder), not {writer!r:.80}")

    def write(event: Event) -> None:
        metrics = metrics_of(event)
        number = metrics.pop(ROUND, None)
        for name, value in metrics.items():
            writer.add_scalar(name, value, number)
        if isinstance(event, Closed):
            writer.flush()

    return write


def to_wandb(run: Any, *, commit: bool = True) -> Callback:
    """A callback that logs the run's metrics to Weights & Biases, with the round as the x-axis.

    Each logged row advances W&B's step counter, and W&B drops rows whose step is behind it. So if
    your loop calls ``run.log(…, step=…)``, pass ``commit=False``. The newest values are then added
    to the rows that your loop logs.
    """
    if not hasattr(run, "define_metric"):
        raise TypeError(f"to_wandb takes the run that wandb.init() returns, not {run!r:.80}")
    run.define_metric(ROUND)
    run.define_metric(f"{PREFIX}*", step_metric=ROUND)

    def write(event: Event) -> None:
        metrics = metrics_of(event)
        if metrics:
            run.log(metrics, commit=commit)

    return write


def to_json_lines(path: str | Path) -> Callback:
    """A callback that appends every event to a file, as a JSON object on a line of its own.

    The object has ``time`` (seconds since 1970), ``event`` (the class), ``level``, ``message`` and
    the event's fields. If the file cannot be written, this call raises ``OSError`` at once.
    """
    file = Path(path).expanduser().absolute()
    file.parent.mkdir(parents=True, exist_ok=True)
    file.open("ab").close()
    return partial(_append_line, file)  # a spawned process can receive it, unlike a closure


def _append_line(file: Path, event: Event) -> None:
    row = {
        "time": time.time(),
        "event": type(event).__name__,
        "level": logging.getLevelName(event.level).lower(),
        "message": str(event),
        **asdict(event, dict_factory=_finite),
    }
    with file.open("ab") as lines:  # one write, so that several processes can share the file
        lines.write(f"{json.dumps(row)}\n".encode())


def _finite(fields: list[tuple[str, Any]]) -> dict[str, Any]:
    """JSON has no NaN and no infinity; they become null."""
    return {
        name: None if isinstance(value, float) and not math.isfinite(value) else value
        for name, value in fields
    }
