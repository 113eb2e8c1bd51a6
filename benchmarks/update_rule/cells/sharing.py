"""Nodes share a script's steps, with the library itself, in virtual time."""

import asyncio
from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any

from tests.simulator.store import Connection, SimulatedStore
from tests.simulator.virtual_time import run_virtual
from tests.simulator.world import SimulatedNode, Training

import gradientmail as gm
from gradientmail.node.settings import ExtendedSettings
from gradientmail.session.loop.rates import facts_of, scale_rates
from update_rule.cells.scripts import SETUPS, Script, Trainer

MODEL_BYTES = 80_000
"""About the size of each model."""
FRAGMENTS = 8
"""The models stand for large ones, and so have as many fragments."""
SLOW_SECONDS = 5.0
"""A slow link uploads a model in this many seconds. A step takes one."""


def train_together(
    script: Script, nodes: int, *, is_slow: bool, options: Mapping[str, Any]
) -> float:
    """Return the final loss of nodes that pass these ``options`` to ``DiLoCo.auto``."""
    batch = SETUPS[script.setup].batch
    examples = SETUPS[script.setup].task.examples
    options = {"fragments": FRAGMENTS, **options}
    algorithm = gm.DiLoCo.auto(total_samples=script.steps * batch, **options)
    batches = script.batches()
    steps = iter(range(script.steps))
    link = Connection(latency_seconds=0.002)
    if is_slow:  # the aggregator's downlink grows with the nodes, so that all fleets sync alike
        up = MODEL_BYTES / SLOW_SECONDS
        link = Connection(latency_seconds=0.03, up=up, down=nodes * up)

    async def live(store: SimulatedStore, index: int) -> tuple[SimulatedNode, Trainer]:
        trainer = Trainer(script, batches)
        adjusted = trainer.optimizers if SETUPS[script.setup].is_adjusted else []
        step = 0
        training = Training(
            trainer.model,
            lambda *_: trainer.step(script.rate_at(step)),
            step_seconds=1 + 0.002 * index,
            samples=batch,
            scales_rate=bool(adjusted),
            optimizer=facts_of(adjusted),
        )
        settings = ExtendedSettings(
            f"node-{index}", quick_poll=0.1, is_billed=False, is_remote=is_slow
        )
        node = SimulatedNode(store.view(link), settings, algorithm, training, seed=index)
        for optimizer in adjusted:
            scale_rates(
                optimizer,
                lambda: node.learner.run_state().rate_factor,
                ExitStack(),
                lambda: node.learner.run_state().momentum_power,
            )
        await node.join()
        for step in steps:
            node.shared_state.job.passes = step * batch / examples  # as a sharded loader reports
            await node.train(1)
        await node.close()
        return node, trainer

    async def run() -> float:
        store = SimulatedStore(seed=script.seed)
        ends = await asyncio.gather(*(live(store, index) for index in range(nodes)))
        _, trainer = max(ends, key=lambda end: end[0].learner.rounds_seen)
        return trainer.loss()

    return run_virtual(run)
