"""One training job of ``quality.py``: one machine, data parallelism, or nodes in virtual time."""

import asyncio
import logging
import math
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

import torch
from tests.simulator.store import Connection, SimulatedStore
from tests.simulator.virtual_time import run_virtual
from tests.simulator.world import SimulatedNode
from tests.simulator.world import Training as SimulatedTraining

import gradientmail as gm
from gpu.task import Result, Task
from gpu.training import Training
from gradientmail.node.settings import ExtendedSettings
from gradientmail.session.loop.rates import facts_of, scale_rates

SLOW_INTERVALS = 10
"""A slow link leaves a job about this many sync intervals."""
UPLOADS = 1.6
"""On such a link, a sync interval lasts about this many uploads of the model in 4 bits."""
PUBLISHED_STEPS = 4
"""The sync interval of the published design on a fast link. The default there is about the same."""


@dataclass(frozen=True)
class Job:
    """A task, and who trains it."""

    task: Task
    method: Literal["alone", "parallel", "nodes", "published"] = "alone"
    nodes: int = 1
    is_slow: bool = False
    options: tuple[tuple[str, Any], ...] = ()
    """Arguments of ``DiLoCo.auto``, or of ``DiLoCo`` for the published design."""
    saves_to: Path | None = None

    def __str__(self) -> str:
        task = self.task
        text = task.tokens.stem if task.tokens else "random"
        link = "slow" if self.is_slow else "fast"
        return (
            f"{task.device} {'x'.join(map(str, task.shape))} {text} batch={task.batch}"
            f" lr={task.lr:g} steps={task.steps} seed={task.seed}"
            f" {self.method} {self.nodes} {link} {dict(self.options)}"
        )


def train(job: Job) -> Result:
    """Run the job in this process. Return its ``loss`` and, for nodes, their sync ``intervals``."""
    torch.set_num_threads(1)
    logging.disable(logging.WARNING)
    if job.method in ("nodes", "published"):
        training, figures = run_virtual(_Fleet(job).train)
    else:
        training = _train_alone(job)
        figures = {}
    if job.saves_to:
        torch.save(training.model.state_dict(), job.saves_to)
    loss = training.held_out_loss()
    return figures | {"loss": loss if math.isfinite(loss) else math.inf}


def _train_alone(job: Job) -> Training:
    """With several ``nodes``, each step takes as many batches: ideal data parallelism."""
    steps = job.task.steps // job.nodes
    training = Training(replace(job.task, steps=steps, accumulation=job.nodes))
    training.compile()
    training.schedule(steps)
    for _ in range(steps):
        training.step()
    return training


class _Fleet:
    """Nodes that share one machine's steps and batches. A step takes a second, and merging none."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._trainings = [Training(job.task) for _ in range(job.nodes)]
        self._steps = iter(range(job.task.steps))
        self._slow_steps = job.task.steps / job.nodes / SLOW_INTERVALS

    async def train(self) -> tuple[Training, Result]:
        """Return the training that has the run's final model, and the run's figures."""
        store = SimulatedStore(seed=self._job.task.seed)
        nodes = [self._node(store, index) for index in range(self._job.nodes)]
        await asyncio.gather(*(node.join() for node in nodes))
        await asyncio.gather(*map(self._take_part, nodes, self._trainings))
        rounds = [node.learner.rounds_seen for node in nodes]
        fragments = len(nodes[0].node.context.run.fragments)
        return self._trainings[rounds.index(max(rounds))], {"intervals": max(rounds) / fragments}

    async def _take_part(self, node: SimulatedNode, training: Training) -> None:
        for step in self._steps:
            training.set_rate(step)
            await node.train(1)
        await node.close()

    def _node(self, store: SimulatedStore, index: int) -> SimulatedNode:
        training = self._trainings[index]
        training.compile()
        simulated = SimulatedTraining(
            training.model,
            lambda *_: training.step(),
            step_seconds=1 + 0.002 * index,
            samples=self._job.task.batch,
            optimizer=facts_of(training.optimizers),
        )
        settings = ExtendedSettings(
            f"node-{index}", quick_poll=0.1, is_billed=False, is_remote=self._job.is_slow
        )
        node = SimulatedNode(store.view(self._link()), settings, self._options(), simulated, index)
        node.emit = lambda _: None
        for optimizer in training.optimizers:
            scale_rates(
                optimizer,
                lambda: node.learner.run_state().rate_factor,
                ExitStack(),
                lambda: node.learner.run_state().momentum_power,
            )
        return node

    def _link(self) -> Connection:
        """The published design gets a fast link in any case, or its float32 would never arrive."""
        if self._job.method == "published" or not self._job.is_slow:
            return Connection(latency_seconds=0.002)
        nbytes = sum(weight.numel() for weight in self._trainings[0].model.parameters()) / 2
        up = UPLOADS * nbytes / self._slow_steps
        return Connection(latency_seconds=0.03, up=up, down=self._job.nodes * up)

    def _options(self) -> gm.DiLoCo:
        job = self._job
        options = {"total_samples": job.task.steps * job.task.batch, **dict(job.options)}
        if job.method == "nodes":
            return gm.DiLoCo.auto(**options)
        steps = max(round(self._slow_steps) if job.is_slow else 0, PUBLISHED_STEPS)
        return gm.DiLoCo(steps, PUBLISHED_STEPS, momentum_warmup=0, flush_on_close=True, **options)
