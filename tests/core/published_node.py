"""A node that uses the core alone: ``published_node.py FOLDER NAME ROUNDS``.

It follows the run in the folder, or creates one. Each step lowers every weight by 0.01. The node
prints its events, and leaves once it has loaded ``ROUNDS`` rounds.
"""

import asyncio
import json
import sys

import numpy as np

from gradientmail.backend import backend_for
from gradientmail.core.algorithm.options import PublishedOptions
from gradientmail.core.exchange.exchange import Exchange
from gradientmail.core.joiner import Joiner
from gradientmail.core.learner.shared_state import SharedState
from gradientmail.core.running_node import Executors
from gradientmail.core.syncer.settings import Settings
from gradientmail.mailbox.filesystem.store import FilesystemMailbox


def show(event):
    print(json.dumps([type(event).__name__, getattr(event, "round", None)]), flush=True)


async def train(folder, name, rounds):
    store = FilesystemMailbox(folder)
    options = PublishedOptions(sync_every=4, fragments=2, flush_on_close=True)
    shapes = {"first": (8, 8), "second": (8, 8)}
    if manifest := await Exchange(store).manifest():
        options = PublishedOptions.from_json(manifest.algorithm)
        shapes = {spec.name: spec.shape for spec in manifest.schema}
    model = {tensor: np.zeros(shape, np.float32) for tensor, shape in shapes.items()}

    backend = backend_for(model)
    settings = Settings(name, poll_interval=0.02, lease_every=0.5, lease_timeout=2.0)
    shared_state = SharedState(wake=lambda: node.syncer.context.woken.set())  # noqa: PLW0108
    joiner = Joiner(store, settings, backend, shared_state, Executors(), show)
    node = await joiner.join(backend.bind(model), options)
    while node.learner.rounds_seen < rounds - 1:
        for tensor in model:
            model[tensor] -= 0.01
        node.learner.step(1)
        await asyncio.sleep(0.01)
    await node.close(lambda _: asyncio.sleep(0.01), show)
    await node.syncer.leave(max_wait=10, finish=True)
    np.savez(f"{name}.npz", **model)


if __name__ == "__main__":
    asyncio.run(train(sys.argv[1], sys.argv[2], int(sys.argv[3])))
