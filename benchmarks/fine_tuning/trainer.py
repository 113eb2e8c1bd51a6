"""Trains one copy of a task of ``tasks.py``, as a trainer with usual settings would."""

import copy
import math
import random
from collections.abc import Iterator
from itertools import islice

import torch
from torch import nn

from fine_tuning.tasks import Task


def shuffled_rows(task: Task, seed: int) -> Iterator[int]:
    """The training rows of the job, in a new order for each epoch."""
    rows = range(task.held_out, task.held_out + task.steps * task.batch // task.epochs)
    draw = random.Random(seed)
    while True:
        yield from draw.sample(rows, len(rows))


class Trainer:
    """A copy of the task's model, and its optimizer with a warmup and a linear decay."""

    def __init__(self, task: Task, rows: Iterator[int]) -> None:
        """``model`` has the task's dtype. Steps compute in float32, for speed on a CPU."""
        frozen = {
            id(parameter): parameter
            for parameter in task.model.parameters()
            if not parameter.requires_grad
        }
        self._wide = copy.deepcopy(task.model, frozen)
        self.model = self._wide
        if task.dtype != torch.float32:
            self.model = copy.deepcopy(task.model).to(task.dtype)
        self._trained = [
            parameter for parameter in self._wide.parameters() if parameter.requires_grad
        ]
        self.optimizer = task.optimizer(self._trained, lr=task.rate)
        self._task = task
        self._rows = rows

    def step(self, number: int) -> None:
        """Train on the next batch of the rows, which other trainers may share."""
        task = self._task
        warmup = min((number + 1) / math.ceil(task.steps * task.warmup), 1)
        rate = task.rate * warmup * (1 - number / task.steps)
        self.optimizer.param_groups[0]["lr"] = rate
        rows = torch.tensor(list(islice(self._rows, task.batch)))
        _copy(self.model, self._wide)
        task.loss(self._wide, rows).backward()
        nn.utils.clip_grad_norm_(self._trained, 1.0)
        self.optimizer.step()
        self.optimizer.zero_grad()
        _copy(self._wide, self.model)

    @torch.no_grad()
    def held_out_loss(self) -> float:
        """The loss on the rows that nobody trains on. This ends the training."""
        _copy(self.model, self._wide)
        torch.manual_seed(0)  # a task may draw its completions
        evaluate = self._task.evaluate or self._task.loss
        parts = torch.arange(self._task.held_out).split(50)
        return sum(float(evaluate(self._wide.eval(), rows)) for rows in parts) / len(parts)

    @torch.no_grad()
    def figures(self) -> dict[str, float]:
        """The validation loss, the distance from the base model, and the task's other probes."""
        found = {"loss": self.held_out_loss()}
        pairs = zip(self._wide.parameters(), self._task.model.parameters(), strict=True)
        found["distance"] = math.hypot(*(float((new - old).norm()) for new, old in pairs))
        return found | {name: float(probe(self._wide)) for name, probe in self._task.probes.items()}


def _copy(source: nn.Module, target: nn.Module) -> None:
    if source is not target:
        target.load_state_dict(source.state_dict())
