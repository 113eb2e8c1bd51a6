"""Programs that read data over several lives, and measures of how well they have read it.

They use only what version 0.4.0 offered, except for ``deal``, which came with 0.5.0.
"""

import inspect
import itertools
import json
import random
import sys
import tempfile
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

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


class AtRandom(Rows):
    def order(self):
        return (int(torch.randint(10**12, ())) for _ in self.rows)


class ByGlobalSeed(Rows):
    def order(self):
        return random.sample(self.rows, len(self.rows))


class ByEpoch(Rows):
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def order(self):
        return random.Random(self.epoch).sample(self.rows, len(self.rows))


class ByOwnCount(Rows):
    epoch = -1

    def order(self):
        self.epoch += 1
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
    "shuffled": Program(lambda: [DataLoader(range(ROWS), 4, shuffle=True)]),
    "stream": Program(lambda: streams(Rows())),
    "at random": Program(lambda: streams(AtRandom())),
    "at random in persistent workers": Program(
        lambda: streams(AtRandom(count=40), num_workers=1, persistent_workers=True)
    ),
    "named shuffle": Program(lambda: streams(ByGlobalSeed()), options={"deal": "name"}),
    "by epoch": Program(lambda: streams(ByEpoch()), lives=(90, 30)),
    "by own count": Program(lambda: streams(ByOwnCount(count=40)), lives=(35, 5)),
    "mixture": Program(lambda: streams(Rows(10**6, 10**4), Rows(count=10**4)), (30, 30), (4, 1)),
    "undealt list": Program(lambda: [torch.arange(ROWS).split(4)], options={"deal": False}),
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


def read(program):
    with tempfile.TemporaryDirectory() as folder:
        return [life(program, folder, steps) for steps in program.lives]


def harm(name, lives):
    """Each measure is 0 at best, and a share of the examples that were read."""
    rows = [row for lived in lives for row in lived["rows"]]
    source = getattr(PROGRAMS[name].loaders()[-1], "dataset", None)
    passes = -(-len(rows) // len(getattr(source, "rows", range(ROWS))))
    if isinstance(source, AtRandom):
        passes = 1
    found = {"repeats": sum(max(count - passes, 0) for count in Counter(rows).values())}
    if name == "mixture":
        found["skipped"] = max(rows) + 1 - len(set(rows))
    if isinstance(source, AtRandom):
        found["made in vain"] = max(sum(lived["made"] for lived in lives) - len(rows), 0)
    return {measure: count / len(rows) for measure, count in found.items()}


def record_reading(folder):
    """Write what each program reads, and the runs that some have begun."""
    can_deal = "deal" in inspect.signature(gm.Session.batches).parameters
    folder.mkdir(parents=True)
    found = {
        name: read(program) for name, program in PROGRAMS.items() if can_deal or not program.options
    }
    (folder / "read.json").write_text(json.dumps(found) + "\n")
    for name in BEGUN if can_deal else ():
        begun = folder / name.replace(" ", "-")
        first = life(PROGRAMS[name], begun / "run", PROGRAMS[name].lives[0])
        (begun / "first.json").write_text(json.dumps(first) + "\n")


if __name__ == "__main__":
    record_reading(Path(sys.argv[1]))
