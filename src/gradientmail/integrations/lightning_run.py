"""Fits a Lightning trainer's data and schedules to a run with ``total_samples``."""

import math
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from gradientmail.integrations import lightning_internals as internals
from gradientmail.integrations.membership import Plan
from gradientmail.integrations.schedules import Following, can_follow
from gradientmail.integrations.shuffling import reseed
from gradientmail.session.session import Session


def shuffle(trainer: Any, session: Session, undo: ExitStack) -> None:
    """Use the session's seed. Workers have fetched batches already, so the loaders begin again.

    A stream would lose those batches, and a resumed loader with a state would lose its place.
    """
    loaders = internals.train_loaders(trainer)
    reseed(loaders, session.seed, trainer.global_step, undo)
    if all(
        isinstance(one, DataLoader)
        and not isinstance(one.dataset, IterableDataset)
        and not (trainer.global_step and hasattr(one, "state_dict"))
        for one in loaders
    ):
        internals.restart_loaders(trainer)


def take_schedules(trainer: Any, session: Session, undo: ExitStack) -> Iterator[Following]:
    """The schedules that follow the run from now on. Lightning no longer steps them."""
    module = trainer.lightning_module
    for config in trainer.lr_scheduler_configs if module.automatic_optimization else ():
        length = planned(trainer, config.interval) / config.frequency
        if not config.reduce_on_plateau and can_follow(session, config.scheduler, length):
            undo.callback(setattr, config, "frequency", config.frequency)
            config.frequency = sys.maxsize
            advance = partial(module.lr_scheduler_step, config.scheduler, None)
            yield Following(session, config.scheduler, math.ceil(length), advance)


def plan_of(trainer: Any) -> Plan:
    """If the first loader names no batch size, a batch counts as one sample."""
    loader = internals.train_loaders(trainer)[0]
    parts = loader, getattr(loader, "batch_sampler", None)
    sizes = (getattr(part, "batch_size", None) for part in parts)
    size = next((one for one in sizes if type(one) is int), 1)
    return Plan(planned(trainer), size, trainer.accumulate_grad_batches)


def planned(trainer: Any, interval: str = "step") -> float:
    """The steps or epochs that the trainer would make alone; −1 or infinity if that is unknown."""
    steps, batches = trainer.estimated_stepping_batches, trainer.num_training_batches
    if interval == "step":
        return steps
    if math.isinf(batches):
        return trainer.max_epochs
    return steps / max(math.ceil(batches / trainer.accumulate_grad_batches), 1)
