"""A stream that draws from the global generators stays one sequence, which is not loaded twice."""

import itertools
import multiprocessing
import random

import pytest
import torch
from tests.features.sharding.test_loaders import life, node, train
from tests.features.sharding.test_one_sequence import ROWS, Buffered, Sized, job
from torch.utils.data import DataLoader, IterableDataset

import gradientmail as gm

pytestmark = [
    pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning"),
    pytest.mark.usefixtures("patient_sessions"),
]
SIZE = 2


class Counted(IterableDataset):
    """Counts the examples that it has loaded, also in workers."""

    def __init__(self, examples):
        self.examples = examples
        loaded = multiprocessing.get_context("fork").Value("q")
        self.loaded = lambda: loaded

    def __iter__(self):
        for example in self.examples():
            with self.loaded().get_lock():
                self.loaded().value += 1
            yield example


class CountedEpoch(Counted):
    def __len__(self):
        return len(ROWS)

    def __iter__(self):
        return itertools.islice(super().__iter__(), len(self))


def crops():
    while True:
        yield int(torch.randint(10**12, ()))


def shuffle_buffer():
    buffer = list(range(50))
    for row in itertools.count(50):
        buffer.append(row)
        yield buffer.pop(random.randrange(50))


def generator_of(stream):
    yield from map(torch.tensor, itertools.batched(stream, SIZE))


LOADERS = {
    "loader": lambda stream: DataLoader(stream, SIZE),
    "generator": generator_of,
    "worker": lambda stream: DataLoader(stream, SIZE, num_workers=1),
}


@pytest.mark.parametrize("kind", ["loader", "generator", "worker"])
@pytest.mark.each_value
def test_an_endless_shuffle_buffer_stays_split(kind):
    store = gm.MemoryMailbox()
    lives = [life(store, LOADERS[kind](Counted(shuffle_buffer)), 50, every=50) for _ in range(3)]
    assert len(set(itertools.chain(*lives))) == 150 * SIZE


class ShufflesInPlace(IterableDataset):
    def __init__(self):
        self.rows = ROWS.copy()

    def __iter__(self):
        random.shuffle(self.rows)
        return ({"row": row, "noise": random.random()} for row in self.rows)


class CountsEpochs(IterableDataset):
    epoch = 0

    def __iter__(self):
        self.epoch += 1
        first = 40 * (self.epoch - 1)
        return ({"row": row, "noise": random.random()} for row in range(first, first + 40))


class CropsFiles(IterableDataset):
    def __iter__(self):
        return ({"row": row // 100, "noise": random.random()} for row in ROWS)


@pytest.mark.parametrize("kind", [ShufflesInPlace, CountsEpochs, CropsFiles])
@pytest.mark.each_value
def test_an_augmented_stream_goes_on_exactly(kind):
    store = gm.MemoryMailbox()
    read = [row for _ in range(2) for row in life(store, DataLoader(kind(), 2), 30, every=30)]
    assert sorted(read) == ([row // 100 for row in ROWS] if kind is CropsFiles else ROWS)


def seeding_itself():
    torch.manual_seed(0)
    yield from crops()


@pytest.mark.parametrize(
    ("examples", "options"),
    [
        (seeding_itself, dict),
        (crops, lambda: {"num_workers": 1, "worker_init_fn": torch.manual_seed}),
        (crops, lambda: {"num_workers": 1, "generator": torch.Generator().manual_seed(0)}),
    ],
    ids=["itself", "worker_init_fn", "generator"],
)
@pytest.mark.each_value
def test_a_random_stream_that_the_script_seeds_is_not_repeated(examples, options):
    store = gm.MemoryMailbox()
    loaders = (DataLoader(Counted(examples), SIZE, **options()) for _ in range(2))
    assert (
        len({row for loader in loaders for row in life(store, loader, 30, every=30)}) == 60 * SIZE
    )


def shuffled_rows():
    yield from random.sample(ROWS, len(ROWS))


@pytest.mark.parametrize("examples", [crops, shuffled_rows])
@pytest.mark.each_value
def test_a_new_loader_in_each_epoch_does_not_load_the_earlier_epochs(examples):
    stream = CountedEpoch(examples)
    read = job(gm.MemoryMailbox(), lambda: DataLoader(stream, 40), epochs=8, is_new=True)
    epochs = set(itertools.batched(read, len(ROWS)))
    assert [len(set(epoch)) for epoch in epochs] == 8 * [len(ROWS)]
    assert stream.loaded().value <= 8 * (len(ROWS) + 40)


def test_new_loaders_with_persistent_workers_do_not_repeat_an_epoch():
    stream = CountedEpoch(crops)
    options = {"num_workers": 1, "persistent_workers": True}
    read = job(gm.MemoryMailbox(), lambda: DataLoader(stream, 40, **options), epochs=4, is_new=True)
    assert len(set(read)) == 4 * len(ROWS)


@pytest.mark.parametrize("batches", [5, 40])
@pytest.mark.each_value
def test_each_new_random_generator_yields_all_its_batches(batches):
    def finite():
        yield from itertools.islice(generator_of(crops()), batches)

    with node(gm.MemoryMailbox(), every=100) as session:
        calls = [train(session, session.batches(finite()), batches) for _ in range(3)]
    assert list(map(len, calls)) == 3 * [batches * SIZE]
    assert len(set(itertools.chain(*calls))) == 3 * batches * SIZE


class Unseeded(Sized):
    def __iter__(self):
        return iter(random.Random().sample(self.rows, len(self.rows)))


def test_an_order_that_the_run_cannot_seed_refuses_no_restart():
    store = gm.MemoryMailbox()
    lives = [job(store, lambda: DataLoader(Unseeded(ROWS), 24), stop=stop) for stop in (3, None)]
    assert sum(map(len, lives)) == pytest.approx(2 * len(ROWS), abs=24)


def test_other_examples_behind_a_shuffle_buffer_are_still_refused():
    job(store := gm.MemoryMailbox(), lambda: DataLoader(Buffered(ROWS), 4), stop=4)
    with pytest.raises(gm.RunConfigMismatch, match="seed its split"):
        job(store, lambda: DataLoader(Buffered(range(500, 620)), 4))
