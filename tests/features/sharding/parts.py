"""The parts from which the oracle builds loaders. Each example holds its row number."""

import datetime as dt
import itertools
import multiprocessing
import random
from dataclasses import dataclass

import numpy as np
import torch
from torch.utils import data
from torch.utils.data import BatchSampler, DataLoader


class Image:
    """Offers its pixels as PIL's images do."""

    def __init__(self, row):
        self.pixels = np.random.default_rng(row).integers(256, size=(4, 4))
        self.__array_interface__ = self.pixels.__array_interface__


FIELDS = {
    "none": lambda row, site: None,
    "text": lambda row, site: f"sentence number {row}",
    "path": lambda row, site: f"/scratch/{site}/images/{row}.png",
    "date": lambda row, site: dt.date(2020, 1, 1),
    "image": lambda row, site: Image(row),
    "opaque": lambda row, site: object(),
    "augmented": lambda row, site: torch.rand(16) * row,
    "unseeded": lambda row, site: np.random.default_rng().random(16) * row,
}


class Table:
    def __init__(self, rows, field, site):
        self.rows = rows
        self.field = field
        self.site = site

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        row = self.rows[index]
        return {"row": row, "more": FIELDS[self.field](row, self.site)}


class ByLists(Table):
    def __getitem__(self, indices):
        return [Table.__getitem__(self, index) for index in indices]


class Stream(data.IterableDataset):
    epoch = 0

    def __init__(self, table, order, model=None):
        self.table = table
        self.order = order
        self.model = model
        self.made = multiprocessing.get_context("fork").Value("q")

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        indices = list(range(len(self.table)))
        if worker := data.get_worker_info():
            indices = indices[worker.id :: worker.num_workers]
        if self.order in ("stream by epoch", "stream by its own count"):
            random.Random(self.epoch).shuffle(indices)
        if self.order == "stream by global seed":
            random.shuffle(indices)
        for index in indices:
            with self.made.get_lock():
                self.made.value += 1
            yield self.table[index] | self.new_row(index)

    def new_row(self, index):
        if self.order == "stream at random":
            return {"row": int(torch.randint(10**12, ()))}
        if self.order == "stream of the model":
            return {"row": hash((index, self.model[0].bias.sum().item())) % 10**12}
        return {}


class CountingStream(Stream):
    """It takes no epoch from outside."""

    set_epoch = None
    epoch = -1

    def __iter__(self):
        self.epoch += 1
        return super().__iter__()


class ByEpoch:
    epoch = 0

    def __init__(self, length):
        self.length = length

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return self.length

    def __iter__(self):
        return iter(random.Random(self.epoch).sample(range(self.length), self.length))


class OwnGenerator(ByEpoch):
    def __init__(self, length):
        super().__init__(length)
        self._draw = np.random.default_rng(3)

    def __iter__(self):
        return iter(self._draw.permutation(self.length))


class Packing:
    """Has no length, and another number of batches in each pass."""

    num_processes = 8

    def __init__(self, sampler, size, drop_last):
        self.source = sampler
        self.size = size

    def __iter__(self):
        indices = iter(self.source)
        for first in indices:
            yield [first, *itertools.islice(indices, first % self.size)]


class Buckets(BatchSampler):
    def __iter__(self):
        indices = sorted(self.sampler, key=lambda index: index % 2)
        yield from BatchSampler(indices, self.batch_size, self.drop_last)


def seeded():
    return torch.Generator().manual_seed(1)


SAMPLERS = {
    "sequential": lambda n: data.SequentialSampler(range(n)),
    "shuffle": lambda n: data.RandomSampler(range(n), generator=seeded()),
    "subset": lambda n: data.SubsetRandomSampler(range(3, n), seeded()),
    "distributed": lambda n: data.DistributedSampler(range(n), 1, 0),
    "weighted": lambda n: data.WeightedRandomSampler(range(n), n, generator=seeded()),
    "list": lambda n: list(range(n - 1, 0, -2)),
    "by epoch": ByEpoch,
    "own generator": OwnGenerator,
}
STREAMS = ["stream", "stream by epoch", "stream by its own count", "stream by global seed"]
"""Each is the same on all nodes."""
OWN_STREAMS = ["stream at random", "stream of the model"]
"""They have no epochs to share."""
BATCHERS = {"plain": BatchSampler, "packing": Packing, "buckets": Buckets}
DATA_SETS = ["table", "mixture", "by lists"]


def rows_of(examples):
    return [example["row"] for example in examples]


@dataclass(frozen=True)
class Recipe:
    data_set: str = "table"
    field: str = "none"
    order: str = "sequential"
    batcher: str = "plain"
    length: int = 30
    size: int = 4
    drop_last: bool = False
    workers: int = 0
    persistent: bool = False
    deal: bool = True

    @property
    def is_plain_shuffle(self):
        if self.order in ("shuffle", "subset", "distributed"):
            return self.batcher == "plain"
        return self.order == "stream by global seed"

    def build(self, site="a", first_row=0, model=None):
        """The loader, and the part of it on which a script calls ``set_epoch``."""
        rows = range(first_row, first_row + self.length)
        table = Table(rows, self.field, site)
        workers = 0 if self.order == "stream of the model" else self.workers
        options = {"collate_fn": rows_of, "num_workers": workers}
        options["persistent_workers"] = self.persistent and workers > 0
        if self.order.startswith("stream"):
            kind = CountingStream if self.order == "stream by its own count" else Stream
            stream = kind(table, self.order, model)
            return DataLoader(stream, self.size, drop_last=self.drop_last, **options), stream
        sampler = SAMPLERS[self.order](self.length)
        batcher = BATCHERS[self.batcher](sampler, self.size, self.drop_last)
        if self.data_set == "by lists":
            table = ByLists(rows, self.field, site)
            return DataLoader(table, None, sampler=batcher, **options), sampler
        if self.data_set == "mixture":
            halves = (Table(half, self.field, site) for half in (rows[:9], rows[9:]))
            table = data.ConcatDataset(halves)
        return DataLoader(table, batch_sampler=batcher, **options), sampler

    def alone(self, passes):
        """The batches of each pass, without the library."""
        loader, part = self.build()
        read = []
        for epoch in range(passes):
            if getattr(part, "set_epoch", None):
                part.set_epoch(epoch)
            read.append(list(loader))
        return read
