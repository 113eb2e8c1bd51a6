"""Programs that read data over several lives, and measures of how well they have read it.

They use only what version 0.4.0 offered, except for ``deal``, which came with 0.5.0.
"""

import itertools
import json
import random
from dataclasses import dataclass, field

import torch
from torch.utils.data import DataLoader, IterableDataset

import gradientmail as gm

ROWS = 240


class Rows(IterableDataset):
    made = 0

    def __init__(self, first=0, count=ROWS):
        self.rows = range(first, first + count)

    def order(self):
        return self.rows

    def __iter__(self):
        for row in self.order():
            self.made += 1
            yield row


class ByEpoch(Rows):
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def order(self):
        return random.Random(self.epoch).sample(self.rows, len(self.rows))


@dataclass(frozen=True)
class Program:
    loaders: object
    """Makes the loaders. What the last one gives is measured."""
    lives: tuple = (20, 20, 20)
    """The steps of each life."""
    ratio: tuple = (1,)
    options: dict = field(default_factory=dict)


def streams(*sources, **options):
    return [DataLoader(source, 4, **options) for source in sources]


PROGRAMS = {
    "by epoch": Program(lambda: streams(ByEpoch()), lives=(90, 30)),
    "mixture": Program(lambda: streams(Rows(10**6, 10**4), Rows(count=10**4)), (30, 30), (4, 1)),
}
BEGUN = ("by epoch", "mixture")
"""The programs whose first life is stored, so that today's code goes on with its cursors."""


def life(program, folder, steps):
    """The rows that one life reads, and how many examples its last stream has made."""
    loaders = program.loaders()
    run = gm.DiLoCo(1000, 1, sync_warmup=0, flush_on_close=True)
    torch.manual_seed(0)
    random.seed(0)
    rows = []
    model = torch.nn.Linear(1, 1)
    with gm.Session(model, folder, algorithm=run, learner_id="node", poll_interval=0.02) as session:
        loops = [session.batches(loader, **program.options) for loader in loaders]
        for _ in range(steps):
            drawn = [
                list(itertools.islice(*pair)) for pair in zip(loops, program.ratio, strict=True)
            ]
            rows += torch.cat(drawn[-1]).tolist()
            session.step(samples=1)
        for loop in loops:
            loop.close()
    return {"rows": rows, "made": getattr(getattr(loaders[-1], "dataset", None), "made", 0)}


def record_reading(folder):
    """Write the runs that some programs have begun."""
    for name in BEGUN:
        begun = folder / name.replace(" ", "-")
        first = life(PROGRAMS[name], begun / "run", PROGRAMS[name].lives[0])
        (begun / "first.json").write_text(json.dumps(first) + "\n")
