"""A node generates no random batches for others, and a stream that only shuffles stays split."""

import itertools
import multiprocessing
import random
from contextlib import ExitStack

import pytest
import torch
import torch.distributed as dist
from tests.session.data.test_loaders import life, node, train
from tests.session.data.test_one_sequence import ROWS, Buffered, Sized, job
from tests.session.models import together
from tests.session.ranks.launch import on_ranks
from torch.utils.data import DataLoader, IterableDataset

import gradientmail as gm

pytestmark = [
    pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning"),
    pytest.mark.usefixtures("patient_sessions"),
]
SIZE = 2
TESTED = 60 * SIZE
"""The examples that a node may load to recognize a stream, to test it, and to prefetch."""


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


class OwnIterator(Counted):
    def __iter__(self):
        return self

    def __next__(self):
        return next(super().__iter__())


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
    "persistent": lambda stream: DataLoader(stream, SIZE, num_workers=1, persistent_workers=True),
}


@pytest.mark.parametrize("kind", LOADERS)
@pytest.mark.each_value
def test_a_restart_does_not_generate_the_past_of_a_random_stream(kind):
    store = gm.MemoryMailbox()
    read = life(store, LOADERS[kind](Counted(crops)), 200, every=100)
    for _ in range(2):
        read += life(store, LOADERS[kind](stream := Counted(crops)), 10, every=100)
        assert stream.loaded().value <= 10 * SIZE + TESTED
    assert len(set(read)) == 220 * SIZE


@pytest.mark.parametrize("kind", ["loader", "worker"])
@pytest.mark.one_case
def test_a_random_data_set_may_be_its_own_iterator(kind):
    read = life(store := gm.MemoryMailbox(), LOADERS[kind](OwnIterator(crops)), 100, every=100)
    read += life(store, LOADERS[kind](stream := OwnIterator(crops)), 10, every=100)
    assert len(set(read)) == 110 * SIZE
    assert stream.loaded().value <= 10 * SIZE + TESTED


def side_by_side(loaders, steps):
    store = gm.MemoryMailbox()
    with ExitStack() as stack:
        nodes = [stack.enter_context(node(store, 1000, learner_id=name)) for name in "ab"]
        loops = [each.batches(loader) for each, loader in zip(nodes, loaders, strict=True)]
        turns = steps // 10 * list(zip(nodes, loops, strict=True))
        read = [row for session, loop in turns for row in train(session, loop, 10)]
        together(*(session.close for session in nodes))
    return read


@pytest.mark.parametrize(
    ("kind", "stream_class"),
    [("loader", Counted), ("loader", CountedEpoch), ("generator", Counted)],
)
@pytest.mark.each_value
def test_two_nodes_each_generate_only_their_own_random_batches(kind, stream_class):
    streams = [stream_class(crops) for _ in "ab"]
    read = side_by_side([LOADERS[kind](stream) for stream in streams], 200)
    assert len(set(read)) == 400 * SIZE
    assert max(stream.loaded().value for stream in streams) <= 200 * SIZE + TESTED


def test_a_random_stream_with_a_length_ends_its_epochs_after_a_restart():
    store = gm.MemoryMailbox()
    read = job(store, lambda: DataLoader(CountedEpoch(crops), 24), stop=18, epochs=5)
    stream = CountedEpoch(crops)
    rest = job(store, lambda: DataLoader(stream, 24), epochs=5)
    assert len(set(read + rest)) == len(read + rest) == 5 * len(ROWS)
    assert stream.loaded().value <= len(rest) + 48 + len(ROWS)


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
        return ({"row": row // 20, "noise": random.random()} for row in ROWS)


@pytest.mark.parametrize("kind", [ShufflesInPlace, CountsEpochs, CropsFiles])
@pytest.mark.each_value
def test_an_augmented_stream_goes_on_exactly(kind):
    store = gm.MemoryMailbox()
    read = [row for _ in range(2) for row in life(store, DataLoader(kind(), 2), 30, every=30)]
    assert sorted(read) == (sorted(20 * list(range(6))) if kind is CropsFiles else ROWS)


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


def test_a_name_keeps_a_random_stream_one_sequence():
    life(store := gm.MemoryMailbox(), DataLoader(Counted(crops), SIZE), 100, "all", every=100)
    life(store, DataLoader(stream := Counted(crops), SIZE), 1, "all", every=100)
    assert stream.loaded().value == 101 * SIZE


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
    assert len(set(itertools.chain(*calls))) >= 3 * (batches - 1) * SIZE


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


def rank_draws(folder, kind, steps):
    stream = Counted(crops)
    with node(folder, every=100, group=dist.group.WORLD) as session:
        torch.manual_seed(dist.get_rank())
        read = train(session, session.batches(LOADERS[kind](stream)), steps)
    return read, stream.loaded().value


@pytest.mark.full_size
@pytest.mark.parametrize("kind", ["loader", "generator"])
def test_the_ranks_of_a_group_do_not_generate_the_past_either(kind, tmp_path):
    first, second = (list(on_ranks(2, rank_draws, tmp_path, kind, steps)) for steps in (200, 10))
    assert len({row for read, _ in first + second for row in read}) == 2 * 210 * SIZE
    assert max(loaded for _, loaded in second) <= 10 * SIZE + TESTED
