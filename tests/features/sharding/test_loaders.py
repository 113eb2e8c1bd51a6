"""What real sessions read from each kind of loader."""

import itertools
import os
import random
import time
import tracemalloc
from contextlib import suppress

import pytest
import torch
import torch.distributed as dist
from tests.features.sharding import parts
from tests.session.models import QUICK, Events, net
from tests.session.ranks.launch import on_ranks
from tests.simulator.faults import FaultyMailbox
from torch.utils import data
from torch.utils.data import DataLoader, DistributedSampler

import gradientmail as gm
from gradientmail.commands import main
from gradientmail.events import SameBatches, TaskFailed
from gradientmail.features.sharding import custom_sampler, streams
from gradientmail.patterns.shared_queue import shared_queue

pytestmark = pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
ALL = list(range(60))


def node(store, every=2, **options):
    run = gm.DiLoCo(every, 1, overlap_steps=0, flush_on_close=True, keep_every=1)
    return gm.Session(net(), store, algorithm=run, **QUICK | options)


def train(session, batches, steps):
    read = []
    for batch in itertools.islice(batches, steps):
        read += (batch["row"] if isinstance(batch, dict) else batch).tolist()
        session.step(samples=1)
    return read


def life(store, loader, steps, deal=True, **options):
    with node(store, **options) as session:
        return train(session, session.batches(loader, deal=deal), steps)


class Stream(data.IterableDataset):
    def __init__(self, rows=ALL):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)

    def set_epoch(self, epoch):
        raise AssertionError("an epoch may move examples between the stream's splits")

    def take(self, count):
        return Stream(self.rows[:count])

    def skip(self, count):
        return Stream(self.rows[count:])


class Augmented:
    def __len__(self):
        return len(ALL)

    def __getitem__(self, row):
        return {"row": row, "flipped": random.random() < 0.5}


class OpensInWorkers(Augmented):
    def __getitem__(self, row):
        assert data.get_worker_info() is not None
        return row


class Bar:
    def __init__(self, iterable):
        self.iterable = iterable

    def __len__(self):
        return len(self.iterable)

    def __iter__(self):
        yield from self.iterable


class Tensors(Bar):
    def __iter__(self):
        return map(torch.tensor, self.iterable)


LOADERS = {
    "wrapped": lambda size: Bar(DataLoader(ALL, size, shuffle=True)),
    "shuffled": lambda size: DataLoader(ALL, size, shuffle=True),
    "unshuffled": lambda size: DataLoader(ALL, size),
    "augmented": lambda size: DataLoader(Augmented(), size, shuffle=True),
    "workers": lambda size: DataLoader(OpensInWorkers(), size, True, num_workers=1),
    "distributed": lambda size: DataLoader(ALL, size, sampler=DistributedSampler(ALL, 1, 0)),
    "subset": lambda size: DataLoader(range(99), size, sampler=data.SubsetRandomSampler(ALL)),
    "stream": lambda size: DataLoader(Stream(), size),
}


@pytest.mark.parametrize("kind", LOADERS)
@pytest.mark.one_case
def test_nodes_with_other_batch_sizes_resume_where_the_last_node_stopped(kind):
    store = gm.MemoryMailbox()
    new = LOADERS[kind]
    read = life(store, new(2), 9) + life(store, new(3), 4) + life(store, new(5), 6)
    assert sorted(read) == ALL
    assert (read == ALL) == (kind in ("unshuffled", "stream"))
    assert sorted(life(store, new(6), 10)) == ALL


@pytest.mark.parametrize("kind", [list, iter])
@pytest.mark.one_case
def test_batches_of_any_library_are_dealt(kind):
    store = gm.MemoryMailbox()
    batches = torch.arange(60).split(2)
    assert sorted(life(store, kind(batches), 11) + life(store, kind(batches), 19)) == ALL


@pytest.mark.parametrize("kind", ["shuffled", "stream"])
def test_steps_that_no_commit_holds_are_dealt_again(kind):
    store = gm.MemoryMailbox()
    with suppress(ZeroDivisionError), node(store, every=5, learner_id="a") as session:
        first = train(session, session.batches(LOADERS[kind](2)), 13)
        raise ZeroDivisionError
    assert sorted(first[:20] + life(store, LOADERS[kind](2), 20, every=5)) == ALL


@pytest.mark.parametrize(("flags", "held"), [([], 40), (["--round", "4"], 20)])
@pytest.mark.one_case
def test_a_fork_goes_on_after_its_commits(flags, held, tmp_path):
    new = LOADERS["shuffled"]
    read = [row for _ in range(10) for row in life(tmp_path / "old", new(2), 2)]
    assert main(["fork", str(tmp_path / "old"), str(tmp_path / "new"), *flags]) == 0
    assert sorted(read[:held] + life(tmp_path / "new", new(2), (60 - held) // 2)) == ALL


SHARDS = {
    "data": lambda part: DataLoader(ALL[part::2], 2, shuffle=True),
    "stream": lambda part: DataLoader(Stream(ALL[part::2]), 2),
    "sampler": lambda part: DataLoader(ALL, 2, sampler=DistributedSampler(ALL, 2, part)),
}


@pytest.mark.parametrize("kind", SHARDS)
@pytest.mark.one_case
def test_a_node_reads_all_of_its_own_shard_and_nothing_else_across_restarts(kind):
    store = gm.MemoryMailbox()
    read = ([], [])
    for steps, part in itertools.product((6, 24), (0, 1)):
        deal = f"part-{part}" if kind == "data" else True
        read[part].extend(life(store, SHARDS[kind](part), steps, deal))
    for part, own in enumerate(read):
        shard = sorted(torch.cat(list(SHARDS[kind](part))).tolist())
        assert sorted(own[:30]) == sorted(own[30:]) == shard


def test_a_generator_that_the_nodes_have_used_up_ends_the_loop():
    store = gm.MemoryMailbox()
    batches = torch.arange(60).split(6)
    assert life(store, iter(batches), 4) + life(store, iter(batches), None) == ALL


def test_a_name_says_which_data_is_the_same():
    def noisy():
        return DataLoader(Stream([{"row": row, "path": os.urandom(8).hex()} for row in ALL]), 2)

    store = gm.MemoryMailbox()
    read = [life(store, noisy(), 1, deal) for deal in ("x", "x", "y", True, False)]
    assert read == [[0, 1], [2, 3], [0, 1], [0, 1], [0, 1]]
    with pytest.raises(ValueError, match="deal"):
        life(store, noisy(), 1, deal=3)


def test_a_weighted_sampler_keeps_its_weights_in_an_order_for_each_node():
    def weighted():
        seeded = torch.Generator().manual_seed(0)
        return DataLoader(ALL, 6, sampler=data.WeightedRandomSampler([1, 0] * 30, 60, True, seeded))

    store = gm.MemoryMailbox()
    first = life(store, weighted(), 4)
    second = life(store, weighted(), 4)
    assert first != second
    assert {row % 2 for row in first + second} == {0}


@pytest.mark.parametrize("sizes", [(2, 2), (2, 4)])
@pytest.mark.parametrize("replayed", [0, custom_sampler.REPLAYED_LISTS])
@pytest.mark.one_case
def test_a_sampler_that_draws_from_the_global_seed_is_shared(sizes, replayed, monkeypatch):
    def loader(size):
        return DataLoader(ALL, size, sampler=data.WeightedRandomSampler([1] * 60, 60, False))

    monkeypatch.setattr(custom_sampler, "REPLAYED_LISTS", replayed)
    store = gm.MemoryMailbox()
    read = life(store, loader(sizes[0]), 100, every=50)
    read += life(store, loader(sizes[1]), 40 // sizes[1], every=50)
    assert [sorted(rows) for rows in set(itertools.batched(read, 60))] == [ALL] * 4


@pytest.mark.parametrize("kind", ["shuffled", "unshuffled", "buckets"])
@pytest.mark.one_case
def test_examples_that_the_data_gains_are_read_in_the_next_pass(kind):
    rows = ALL[:20]
    loader = DataLoader(rows, 4, shuffle=kind == "shuffled")
    if kind == "buckets":
        loader = DataLoader(rows, batch_sampler=parts.Buckets(data.RandomSampler(rows), 4, False))
    with node(gm.MemoryMailbox()) as session:
        train(session, batches := session.batches(loader), 5)
        rows += ALL[20:]
        assert sorted(train(session, batches, 15)) == ALL


@pytest.mark.parametrize("has_begun", [False, True])
@pytest.mark.one_case
def test_persistent_workers_are_dealt_to_and_left_as_they_were(has_begun):
    loader = DataLoader(ALL, 2, num_workers=1, persistent_workers=True)
    if has_begun:
        next(iter(loader))
    store = gm.MemoryMailbox()
    assert life(store, loader, 4) + life(store, loader, 26) == ALL
    assert torch.cat(list(loader)).tolist() == ALL


class Drawing:
    def __init__(self):
        self.draw = random.Random(0)

    def __iter__(self):
        return (torch.tensor([self.draw.getrandbits(60)]) for _ in range(10))


class GoingOn:
    def __init__(self):
        self.rows = iter(torch.arange(1000).split(1))

    def __iter__(self):
        return itertools.islice(self.rows, 10)


@pytest.mark.parametrize("kind", [Drawing, GoingOn])
@pytest.mark.parametrize("takes_epochs", [False, True])
@pytest.mark.one_case
def test_a_stream_whose_passes_differ_goes_on_exactly_after_a_restart(kind, takes_epochs):
    new = type("Own", (kind,), {"set_epoch": lambda *_: None} if takes_epochs else {})
    store = gm.MemoryMailbox()
    alone = itertools.chain.from_iterable(itertools.repeat(kind(), 7))
    assert [row for _ in range(2) for row in life(store, new(), 35, every=35)] == list(alone)


def test_two_shuffles_without_a_common_seed_stay_independent():
    with node(gm.MemoryMailbox()) as session:
        loops = [session.batches(LOADERS["shuffled"](2)) for _ in range(2)]
        assert any(train(session, map(torch.sub, *loops), 4))


def test_without_dealing_only_the_seed_differs():
    store = gm.MemoryMailbox()
    lists = [life(store, torch.arange(60).split(2), 60, deal=False) for _ in range(2)]
    assert [sorted(rows) for rows in set(itertools.batched(lists[0] + lists[1], 60))] == [ALL] * 4
    first, second = (life(store, LOADERS["distributed"](30), 4, deal=False) for _ in range(2))
    assert [sorted(rows) for rows in set(itertools.batched(first + second, 60))] == [ALL] * 4


class Counting:
    """A stream that notes its epochs, and how many batches it has loaded."""

    def __init__(self):
        self.epochs = []
        self.loaded = 0

    def set_epoch(self, epoch):
        self.epochs.append(epoch)

    def __iter__(self):
        for batch in torch.arange(60).split(6):
            self.loaded += 1
            yield batch


def test_a_node_that_joins_passes_over_the_present_pass_only():
    life(store := gm.MemoryMailbox(), Counting(), 203, every=100)
    assert life(store, stream := Counting(), 1, every=100) == ALL[18:24]
    assert (stream.epochs, stream.loaded) == ([0, 20], 5)


def test_a_stream_with_equal_passes_skips_earlier_ones_without_epochs():
    same = type("Same", (Counting,), {"set_epoch": None})
    life(store := gm.MemoryMailbox(), same(), 203, every=100)
    assert life(store, stream := same(), 1, every=100) == ALL[18:24]
    assert stream.loaded == 5


def test_a_stream_that_shuffles_by_global_seeds_is_shared_without_a_name():
    store = gm.MemoryMailbox()
    loaders = (parts.Recipe(order="stream by global seed", length=60).build()[0] for _ in "ab")
    read = [life(store, Tensors(each), steps) for each, steps in zip(loaders, (7, 8), strict=True)]
    assert sorted(read[0] + read[1]) == ALL


def test_an_endless_generator_around_a_shuffled_loader_is_shared():
    def endless():
        while True:
            yield from DataLoader(ALL, 4, shuffle=True)

    store = gm.MemoryMailbox()
    assert sorted(row for steps in (4, 5, 6) for row in life(store, endless(), steps)) == ALL


@pytest.mark.parametrize(("reshuffle", "epochs"), [(None, []), (False, []), (True, [0, 1])])
def test_a_stream_around_one_that_may_be_split_gets_epochs_only_on_request(reshuffle, epochs):
    stream = Counting()
    stream.inside = Stream()
    with node(gm.MemoryMailbox()) as session:
        train(session, session.batches(stream, reshuffle=reshuffle), 11)
    assert stream.epochs == epochs


def test_passing_over_ends_with_the_run():
    def slow():
        yield torch.arange(2)
        first.step(samples=10**6)
        first.close()
        while True:
            time.sleep(0.02)
            yield torch.arange(2)

    run = gm.DiLoCo(5000, 1, sync_warmup=0, flush_on_close=True, total_samples=10**6)
    store = gm.MemoryMailbox()
    with (
        gm.Session(net(), store, algorithm=run, learner_id="a", **QUICK) as first,
        gm.Session(net(), store, algorithm=run, **QUICK) as second,
    ):
        train(first, first.batches(itertools.repeat(torch.arange(2))), 2000)
        assert next(second.batches(slow()), None) is None


def test_the_loader_stays_whole_inside_the_loop_and_a_second_loop_goes_on():
    loader = DataLoader(ALL, 2)
    with node(gm.MemoryMailbox()) as session:
        read = train(session, batches := session.batches(loader), 5)
        assert torch.cat(list(loader)).tolist() == ALL
        read += train(session, batches, 6)
        batches.close()
        assert read + train(session, session.batches(loader), 19) == ALL


def test_a_billion_indices_take_no_memory():
    with node(gm.MemoryMailbox()) as session:
        tracemalloc.start()
        try:
            read = train(session, session.batches(DataLoader(range(10**9), 50, shuffle=True)), 4)
            assert tracemalloc.get_traced_memory()[1] < 50e6
        finally:
            tracemalloc.stop()
    assert (len(set(read)), max(read) > 9e8) == (200, True)


@pytest.mark.parametrize("kind", ["shuffled", "stream"])
def test_a_store_that_refuses_the_cursor_stops_no_training(kind):
    def refuse(operation, key):
        if operation == "put_if_absent" and "/chain/" in key:
            raise PermissionError(key)

    store = FaultyMailbox(gm.MemoryMailbox(), refuse)
    events = Events()
    assert set(life(store, LOADERS[kind](6), 20, callbacks=[events])) == set(ALL)
    assert events.of(TaskFailed)[0].task == "deal"


def test_a_node_says_that_it_is_catching_up(monkeypatch, caplog):
    monkeypatch.setattr(streams, "SLOW_SECONDS", 0)
    monkeypatch.setattr(streams, "SLOW_SHARE", 0)
    life(store := gm.MemoryMailbox(), LOADERS["stream"](2), 4)
    assert "skipping batches" not in caplog.text
    life(store, LOADERS["stream"](2), 1)
    assert "3 more to skip" in caplog.text


def test_no_example_that_a_queue_has_dealt_is_passed_over(tmp_path):
    for epoch in ("first", "second"):
        with (
            node(tmp_path, learner_id="a") as session,
            shared_queue({epoch: 8}, mailbox=tmp_path, learner_id="a", load=torch.arange) as units,
        ):
            batches = (batch for unit in units for batch in unit.split(2))
            assert train(session, session.batches(batches), 4) == ALL[:8]


def test_nodes_that_read_one_stream_in_two_orders_are_told_and_dealt_ones_are_not():
    def told(name, seed):
        loader = DataLoader(Stream(random.Random(seed).sample(range(4096), 4096)), 512)
        life(store, loader, 8, learner_id=name, callbacks=[events := Events()])
        return [(event.other, "same seed" in str(event)) for event in events.of(SameBatches)]

    store = gm.MemoryMailbox()
    assert [told("a", 0), told("b", 0), told("c", 1)] == [[], [], [("a", True)]]


def test_the_seeds_of_gpus_still_differ(monkeypatch):
    seeds = []
    life(store := gm.MemoryMailbox(), [torch.ones(1)], 2, False)  # the creator keeps its seeds
    with node(store) as session, monkeypatch.context() as patch:
        patch.setattr(torch.cuda, "is_initialized", lambda: True)
        patch.setattr(torch.cuda, "manual_seed", seeds.append)
        for own in (5, 6):
            patch.setattr(torch.cuda, "initial_seed", lambda own=own: own)
            next(session.batches([1]))
    assert seeds == [session.seed + session.samples_seen + own for own in (5, 6)]


def rank_reads(folder, kind, steps):
    loader = DataLoader(Stream(ALL[dist.get_rank() :: 2]), 2)
    if kind == "indexed":
        loader = DataLoader(ALL, 2, sampler=DistributedSampler(ALL))
    if kind == "buckets":
        loader = DataLoader(ALL, batch_sampler=parts.Buckets(DistributedSampler(ALL), 2, False))
    if kind == "prepared":  # for tests/integrations, whose modules take long to import
        from accelerate.data_loader import prepare_data_loader

        loader = prepare_data_loader(DataLoader(ALL, 2, True), None, 2, dist.get_rank())
    return life(folder, loader, steps, group=dist.group.WORLD)


def test_a_group_shares_an_epoch_with_a_single_process(tmp_path):
    ours, theirs = on_ranks(2, rank_reads, tmp_path, "indexed", 9)
    assert sorted(ours + theirs + life(tmp_path, LOADERS["shuffled"](3), 8)) == ALL


@pytest.mark.full_size
def test_a_group_goes_on_in_a_sampler_that_is_run(tmp_path):
    lives = [on_ranks(2, rank_reads, tmp_path, "buckets", steps) for steps in (6, 9)]
    assert sorted(row for ranks in lives for read in ranks for row in read) == ALL


def seeded_rank_reads(distance):
    with node(gm.MemoryMailbox(), group=dist.group.WORLD) as session:
        torch.manual_seed(distance * dist.get_rank())
        return train(session, session.batches(LOADERS["shuffled"](2)), 4)


@pytest.mark.parametrize("distance", [0, 1])
@pytest.mark.one_case
def test_ranks_draw_alike_only_if_their_seeds_were_equal(distance):
    ours, theirs = on_ranks(2, seeded_rank_reads, distance)
    assert (ours == theirs) == (distance == 0)


@pytest.mark.full_size
def test_the_ranks_of_a_group_pass_over_the_same_batches_of_their_streams(tmp_path):
    on_ranks(2, rank_reads, tmp_path, "stream", 6)
    assert list(on_ranks(2, rank_reads, tmp_path, "stream", 9)) == [ALL[24::2], ALL[25::2]]
