"""How much the mailbox of a large model holds at its fullest, with the default options."""

import asyncio

import numpy as np
import pytest
from tests.core.syncer.worlds import Archive, World
from tests.simulator.virtual_time import run_virtual

from gradientmail import DiLoCo
from gradientmail.algorithm.auto import THIN
from gradientmail.backend import NumpyBackend
from gradientmail.commands.models.commits import CommittedModel
from gradientmail.features.metrics.evaluations import Evaluation
from gradientmail.node.records import ExtendedExchange
from gradientmail.node.run import read_run
from gradientmail.verification import verify

FRAGMENTS = 8
ELEMENTS = 16384
"""So many in each fragment that a payload's header hardly counts."""


class Scales(Archive):
    """A store that knows the most bytes of payloads that it has held."""

    peak = 0

    async def put_if_absent(self, key, data, /):
        created = await super().put_if_absent(key, data)
        self.peak = max(self.peak, sum(len(self._objects[key]) for key in self.now("blobs/")))
        return created


def add_node(world, name, dtype):
    def change(model, step):
        model[f"w{step % FRAGMENTS}"][step % 64] += 0.01

    model = {f"w{index}": np.zeros(ELEMENTS, dtype) for index in range(FRAGMENTS)}
    return world.node(name, model=model, change=change, poll=0.5)


async def train(world, node, intervals):
    while world.archive.rounds() < intervals * FRAGMENTS:
        await node.train(FRAGMENTS)


async def read_model(mailbox, last):
    """The digests of the fragments that ``export --round`` reads."""
    exchange = ExtendedExchange(mailbox)
    model = CommittedModel(exchange, read_run(await exchange.manifest()), last)
    await model.find()
    return [payload.ref.sha256 async for _, payload in model.fragments()]


@pytest.mark.parametrize(("dtype", "most"), [(np.float32, 7), (np.float16, 10)])
@pytest.mark.one_case
def test_the_best_model_and_an_older_one_take_one_copy_each(dtype, most, sized):
    async def main():
        world = World(DiLoCo.auto(sync_every=FRAGMENTS, fragments=FRAGMENTS, in_flight=3, **THIN))
        scales = world.archive = world.store.mailbox = Scales()
        nodes = [add_node(world, name, dtype) for name in sized("a", "abc")]
        for node in nodes:
            await node.join()
        for intervals, loss in ((10, 3.0), (25, 2.0), (45, 1.0), (sized(62, 125), 4.0)):
            await asyncio.gather(*(train(world, node, intervals) for node in nodes))
            evaluation = Evaluation("eval_loss", loss, "a", scales.rounds() - 1, 0.0, "node")
            nodes[0].life.evaluations.add([evaluation])
        await asyncio.gather(*(node.close() for node in nodes))
        assert scales.peak <= most * FRAGMENTS * ELEMENTS * np.dtype(dtype).itemsize

        assert (await verify(scales, backend=NumpyBackend())).violations == ()
        exchange = ExtendedExchange(scales)
        best = (await exchange.round(scales.rounds() - 1)).best
        assert best.value == 1.0
        for last in (best.round, sized(32, 64) * FRAGMENTS - 1):
            rounds = range(last + 1)[-FRAGMENTS:]
            digests = [(await exchange.round(number)).update.theta_digest for number in rounds]
            assert await read_model(scales, last) == digests

    run_virtual(main)
