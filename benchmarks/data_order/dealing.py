"""How much of one epoch four real nodes read, and how much of it twice.

The nodes differ in speed and batch size, and their steps only sleep. In the second run one is
killed after 40 % of the epoch, and a fifth joins then. In the third, each loader has two workers.
"""

import argparse
import multiprocessing
import tempfile
import time
from pathlib import Path

import torch

import gradientmail as gm

EXAMPLES = 16_000
NODES = ((0.15, 8), (0.2, 10), (0.2, 16), (0.3, 6), (0.2, 10))
"""The seconds of each node's step, and its batch size."""


def node(folder: Path, number: int, workers: int) -> None:
    """Train, and write the examples into a file."""
    torch.set_num_threads(1)
    seconds, size = NODES[number]
    model = torch.nn.ParameterList(torch.zeros(EXAMPLES) for _ in range(8))
    loader = torch.utils.data.DataLoader(
        torch.arange(EXAMPLES), size, shuffle=True, num_workers=workers
    )
    run = gm.DiLoCo.auto(total_samples=EXAMPLES)
    with (
        gm.Session(model, folder / "run", algorithm=run, callbacks=()) as session,
        (folder / f"{number}.txt").open("w") as log,
    ):
        for rows in session.batches(loader):
            time.sleep(seconds)
            for weights in model:
                weights.data[rows] += 1
            session.step(samples=len(rows))
            print(*rows.tolist(), file=log, flush=True)


def read_in(folder: Path) -> list[str]:
    """The examples that all nodes have read so far."""
    return [row for log in folder.glob("*.txt") for row in log.read_text().split()]


def measure(folder: Path, *, replaces: bool = False, workers: int = 0) -> str:
    """Run one epoch."""
    fork = multiprocessing.get_context("fork")
    *nodes, late = (fork.Process(target=node, args=(folder, n, workers)) for n in range(len(NODES)))
    for process in nodes:
        process.start()
    if replaces:
        while len(read_in(folder)) < 0.4 * EXAMPLES and nodes[1].is_alive():
            time.sleep(0.2)
        nodes[1].kill()
        late.start()
        late.join()
    for process in nodes:
        process.join()
    distinct = len(set(read := read_in(folder)))
    return f"{distinct / EXAMPLES:.1%} read, {1 - distinct / len(read):.1%} repeats"


def main() -> None:
    """Print the figures of the three runs."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    runs = {
        "four nodes": {},
        "one killed, one late": {"replaces": True},
        "two workers each": {"workers": 2},
    }
    for name, options in runs.items():
        with tempfile.TemporaryDirectory() as folder:
            print(f"{name}: {measure(Path(folder), **options)}", flush=True)
