"""Finds the checkpoints that a node has saved with the ``Trainer`` of transformers."""

import json
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from accelerate import PartialState
from accelerate.utils import broadcast_object_list
from transformers.trainer import TRAINER_STATE_NAME

from gradientmail.integrations.common.origin import CheckpointOrigin

STATE_FILE = "gradientmail.pt"
"""The file in a checkpoint's folder that holds the session's state."""
ORIGIN_FILE = "gradientmail.json"
BEST = ("best_metric", "best_global_step", "best_model_checkpoint")


@dataclass(frozen=True, slots=True)
class Saved:
    """A complete transformers checkpoint that a node has saved: its folder and its metadata."""

    path: Path
    origin: CheckpointOrigin
    state: dict[str, Any]
    """The fields of its ``TrainerState``."""

    @property
    def step(self) -> int:
        """The trainer's ``global_step``."""
        return self.state["global_step"]


def saved_in(path: Path) -> Saved | None:
    """Read a checkpoint; None if it lacks our metadata or the trainer state, saved last."""
    with suppress(OSError, ValueError, TypeError):
        origin = CheckpointOrigin.read(json.loads((path / ORIGIN_FILE).read_bytes()))
        state = json.loads((path / TRAINER_STATE_NAME).read_bytes())
        if origin is not None and "global_step" in state:
            return Saved(path, origin, state)
    return None


def newest_in(folder: Path, is_run: Callable[[str], bool]) -> Saved | None:
    """Return the run's latest checkpoint, by round first, because a restart may reset the step."""
    complete = filter(None, map(saved_in, folder.glob("checkpoint-*")))
    found = (saved for saved in complete if is_run(saved.origin.run))
    return max(found, key=lambda saved: (saved.origin.round or 0, saved.step), default=None)


def has_best(state: dict[str, Any]) -> bool:
    """Whether the best checkpoint of a ``TrainerState`` still exists."""
    best = state.get("best_model_checkpoint")
    return best is not None and Path(best).is_dir()


def ask(question: Callable[[], Any]) -> Any:
    """Call ``question`` on the first rank, and return its answer on all ranks."""
    return broadcast_object_list([question() if PartialState().is_main_process else None])[0]
