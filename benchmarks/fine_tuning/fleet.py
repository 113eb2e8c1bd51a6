"""Trains a task of ``pretrained.py`` on several nodes, with the library itself, in virtual time."""

import asyncio
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from typing import Any

from tests.simulator.store import Connection, SimulatedStore
from tests.simulator.world import SimulatedNode, Training

import gradientmail as gm
from fine_tuning.tasks import Task
from fine_tuning.trainer import Trainer, shuffled_rows
from gradientmail.node.settings import ExtendedSettings
from gradientmail.session.loop.rates import facts_of, scale_rates

KILLED_AT = 0.3
"""With a preemption, the first node is killed once the run has made this share of its steps."""


@dataclass(frozen=True)
class Fleet:
    """How the nodes differ from equal ones with no options."""

    options: Mapping[str, Any] = field(default_factory=dict)
    """The arguments of ``DiLoCo.auto``."""
    slowest: float = 1.0
    """The last node's steps take this many times as long as the first one's."""
    preempts: bool = False
    """Whether the first node is killed, and replaced by one with a new optimizer."""
    scales_rate: bool = True
    """Whether the training loop applies ``rate_factor``."""


class SharedJob:
    """The nodes take the task's steps and rows in turn, and their schedule follows the total."""

    def __init__(self, task: Task, seed: int, fleet: Fleet) -> None:
        self._task = task
        self._fleet = fleet
        self._rows = shuffled_rows(task, seed)
        self._steps = iter(range(task.steps))
        self._store = SimulatedStore(seed=seed)
        self._algorithm = gm.DiLoCo.auto(total_samples=task.steps * task.batch, **fleet.options)

    async def train(self) -> tuple[Trainer, float]:
        """Return the trainer that has the last commit, and the number of sync intervals."""
        first = self._live_twice() if self._fleet.preempts else self._live(0)
        ends = await asyncio.gather(first, *map(self._live, range(1, self._task.nodes)))
        node, trainer = max(ends, key=lambda end: end[0].learner.rounds_seen)
        return trainer, (node.learner.rounds_seen + 1) / len(node.learner.counts.fragments)

    async def _live_twice(self) -> tuple[SimulatedNode, Trainer]:
        await self._live(0, killed_at=KILLED_AT * self._task.steps)
        return await self._live(0)

    async def _live(self, index: int, killed_at: float = 0) -> tuple[SimulatedNode, Trainer]:
        task = self._task
        fleet = self._fleet
        trainer = Trainer(replace(task, steps=task.steps // task.nodes), self._rows)
        number = 0
        slowness = fleet.slowest ** (index / max(task.nodes - 1, 1))
        training = Training(
            trainer.model,
            lambda *_: trainer.step(number // task.nodes),
            step_seconds=task.step_seconds * slowness * (1 + 0.002 * index),
            samples=task.batch,
            average_buffers=any("running_mean" in name for name in trainer.model.state_dict()),
            scales_rate=fleet.scales_rate,
            optimizer=facts_of([trainer.optimizer]) if fleet.scales_rate else None,
        )
        link = self._store.view(Connection(latency_seconds=0.03))
        node = SimulatedNode(
            link, ExtendedSettings(f"node-{index}"), self._algorithm, training, seed=index
        )
        if fleet.scales_rate:
            scale_rates(
                trainer.optimizer,
                lambda: node.learner.run_state().rate_factor,
                ExitStack(),
                lambda: node.learner.run_state().momentum_power,
            )
        await node.join()
        for number in self._steps:
            await node.train(1)
            if 0 < killed_at <= number:
                await node.kill()
                return node, trainer
        await node.close()
        return node, trainer
