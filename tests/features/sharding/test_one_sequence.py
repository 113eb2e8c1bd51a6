"""Nodes share a position only in one sequence of examples, and each refusal has a way on."""

import itertools
import json
import random
import threading
from collections import Counter
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import torch
from tests.features.sharding.test_loaders import Stream, life, node, train
from tests.session.models import QUICK, Events, net, together
from torch.utils import data
from torch.utils.data import DataLoader

import gradientmail as gm
from gradientmail.events import SameBatches
from gradientmail.features.admission.keys import JOBS
from gradientmail.features.sharding.keys import CATALOG

pytestmark = [
    pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning"),
    pytest.mark.usefixtures("patient_sessions"),
]
ROWS = list(range(120))


class Sized(Stream):
    set_epoch = None

    def __len__(self):
        return len(self.rows)


class Grouped:
    """Sorts each 5 batches of a shuffled order, as a sampler does that groups by length."""

    def __init__(self, size):
        self.size = size

    def __len__(self):
        return len(ROWS)

    def __iter__(self):
        for group in itertools.batched(torch.randperm(len(ROWS)).tolist(), 5 * self.size):
            yield from sorted(group)


def evens_first(size):
    """At sizes of 2 and 4, this order agrees in the first ten examples."""
    groups = itertools.batched(ROWS, 10 * size)
    order = [row for group in groups for row in sorted(group, key=lambda row: row % 2)]
    return DataLoader(ROWS, size, sampler=order)


class Budget:
    """Cuts one order of the examples where the sum of their sizes exceeds a budget."""

    def __init__(self, budget):
        self.lists = [[]]
        for row in ROWS:
            if sum(1 + each % 7 for each in [*self.lists[-1], row]) > budget:
                self.lists.append([])
            self.lists[-1].append(row)

    def __len__(self):
        return len(self.lists)

    def __iter__(self):
        return iter(self.lists)


class Buffered(Sized):
    def __iter__(self):
        for part in map(list, itertools.batched(self.rows, 20)):
            random.shuffle(part)
            yield from part


def job(store, loader, *, stop=None, epochs=2, deal=True, is_new=False, meet=None, **options):
    """Return the rows that a loop over epochs reads, until it fails after ``stop`` steps."""
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    run = gm.DiLoCo.auto(sync_every=1, fragments=1, overlap_steps=0, sync_warmup=0)
    options = QUICK | {"learner_id": "a", "algorithm": run} | options
    batches = []
    with (
        suppress(ZeroDivisionError),
        gm.Session(model, store, optimizer=optimizer, **options) as session,
    ):
        lasting = None if is_new else session.shard(loader(), deal=deal)
        for _ in session.epochs(epochs):
            for batch in session.shard(loader(), deal=deal) if is_new else lasting:
                if len(batches) == stop:
                    raise ZeroDivisionError
                if meet and not batches:
                    meet(timeout=60)
                model[0].bias.sum().backward()
                optimizer.step()
                batches.append((batch["row"] if isinstance(batch, dict) else batch).tolist())
        assert session.progress == 1
    return list(itertools.chain(*batches))


def other(rows):
    return [row + 1000 for row in rows]


REFUSED = {
    "groups": ("group_by_length", lambda n: DataLoader(ROWS, 4 * n, sampler=Grouped(4 * n))),
    "groups that begin alike": ("group_by_length", lambda n: evens_first(2 * n)),
    "budgets": ("token budget", lambda n: DataLoader(ROWS, batch_sampler=Budget(16 * n))),
    "workers": ("number of workers", lambda n: DataLoader(Sized(ROWS), 4, num_workers=n - 1)),
    "stream": ("seed its split", lambda n: DataLoader(Sized([ROWS, other(ROWS)][n - 1]), 4)),
}


@pytest.mark.parametrize("kind", REFUSED)
def test_another_sequence_is_refused_at_the_start_and_the_advice_finishes_the_job(kind):
    cause, loader = REFUSED[kind]
    store = gm.MemoryMailbox()
    first = job(store, lambda: loader(1), stop=10)
    with pytest.raises(gm.RunConfigMismatch, match=rf'(?s){cause}.*changes=\["data"\]'):
        job(store, lambda: loader(2), stop=0)
    second = job(store, lambda: loader(2), stop=2, changes=["data"])
    rest = job(store, lambda: loader(2))
    assert len(first + second + rest) == pytest.approx(2 * len(ROWS), abs=24)
    if "groups" not in kind:
        assert second[0] % 1000 == pytest.approx(len(first), abs=12)


@pytest.mark.parametrize("is_new", [False, True], ids=["one loader", "one in each epoch"])
@pytest.mark.parametrize("length", [120, 180, 60])
@pytest.mark.each_value
def test_changed_data_goes_on_at_the_position_of_the_old(length, is_new):
    def changed():
        return DataLoader(other(range(length)), 4)

    store = gm.MemoryMailbox()
    assert job(store, lambda: DataLoader(ROWS, 4), stop=10, is_new=is_new) == ROWS[:40]
    with pytest.raises(gm.RunConfigMismatch, match=r'changes=\["data"\]'):
        job(store, changed, is_new=is_new)
    read = job(store, changed, stop=3, is_new=is_new, changes=["data"])
    read += job(store, changed, is_new=is_new)
    expected = (2 * other(range(length)))[length // 3 :]
    assert read[: len(expected) - 8] == expected[:-8]
    assert len(read) == pytest.approx(len(expected), abs=8)


def test_an_unseeded_split_is_refused_in_a_later_epoch_of_new_loaders():
    def split(seed):
        return lambda: DataLoader(random.Random(seed).sample(ROWS, 80), 20, shuffle=True)

    store = gm.MemoryMailbox()
    job(store, split(0), stop=9, epochs=4, is_new=True)
    with pytest.raises(gm.RunConfigMismatch, match="seed its split"):
        job(store, split(1), epochs=4, is_new=True)
    assert len(job(store, split(0), epochs=4, is_new=True)) == 7 * 20


@pytest.mark.parametrize("options", [{"deal": False}, {"deal": "mine", "changes": ["data"]}])
def test_a_lone_node_finishes_the_job_with_another_deal(options):
    store = gm.MemoryMailbox()
    job(store, lambda: DataLoader(Sized(ROWS), 4), stop=10)
    read = job(store, lambda: DataLoader(Sized(other(ROWS)), 4), **options)
    assert (set(read), len(read)) == (set(other(ROWS)), 200)


def test_a_node_that_adds_named_data_finishes_the_job_beside_the_others():
    store = gm.MemoryMailbox()
    job(store, lambda: DataLoader(ROWS, 4), stop=2)
    meet = threading.Barrier(2).wait
    first, second = set(), set()
    named = {"deal": "mine", "learner_id": "b", "meet": meet}
    together(
        lambda: first.update(job(store, lambda: DataLoader(ROWS, 4), meet=meet)),
        lambda: second.update(job(store, lambda: DataLoader(other(ROWS), 4), **named)),
    )
    assert (first, second) == (set(ROWS), set(other(ROWS)))


@pytest.mark.parametrize("shuffle", [False, True])
@pytest.mark.parametrize("sizes", [(4, 7), (7, 4)])
@pytest.mark.each_value
def test_data_that_is_cut_to_whole_batches_has_one_position(sizes, shuffle):
    def loader(size):
        return lambda: DataLoader(ROWS[: len(ROWS) // size * size], size, shuffle)

    store = gm.MemoryMailbox()
    read = job(store, loader(sizes[0]), stop=8, epochs=1) + job(store, loader(sizes[1]), epochs=1)
    assert set(read) >= set(range(119))
    assert len(read) < len(ROWS) + 7


def test_a_loop_over_steps_is_refused_for_an_unseeded_split():
    def steps(seed):
        model = net()
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        run = gm.DiLoCo.auto(sync_every=1, fragments=1, overlap_steps=0, sync_warmup=0)
        with gm.Session(model, store, optimizer=optimizer, algorithm=run, **QUICK) as session:
            batches = iter(session.shard(DataLoader(random.Random(seed).sample(ROWS, 80), 4)))
            for _ in itertools.islice(session.steps(20), 5):
                model[0].bias.sum().mul(next(batches).sum()).backward()
                optimizer.step()

    store = gm.MemoryMailbox()
    steps(0)
    with pytest.raises(gm.RunConfigMismatch, match="seed its split"):
        steps(1)
    steps(0)


def test_a_shard_of_a_distributed_sampler_is_not_refused_in_new_loaders():
    def loader(part):
        sampler = data.DistributedSampler(ROWS, 2, part, shuffle=False)
        return lambda: DataLoader(ROWS, 4, sampler=sampler)

    store = gm.MemoryMailbox()
    assert job(store, loader(0), stop=3, is_new=True) == ROWS[0:24:2]
    assert job(store, loader(1), stop=3, is_new=True) == ROWS[1:24:2]


def test_an_attempt_that_trained_nothing_fixes_no_data():
    store = gm.MemoryMailbox()
    job(store, lambda: DataLoader(Sized(other(ROWS)), 4), stop=0)
    assert job(store, lambda: DataLoader(Sized(ROWS), 4)) == 2 * ROWS


def test_a_stream_with_a_shuffle_buffer_is_read_to_its_end():
    store = gm.MemoryMailbox()
    lives = (
        job(store, lambda: DataLoader(Buffered(ROWS), 4), stop=stop, epochs=1, learner_id=name)
        for name, stop in (("a", 13), ("b", None))
    )
    assert sorted(itertools.chain(*lives)) == ROWS


@pytest.mark.parametrize("kind", ["sampler", "stream"])
def test_no_example_is_lost_where_the_batches_of_two_nodes_are_cut_differently(kind):
    def loader(size):
        if kind == "stream":
            return DataLoader(Sized(ROWS), size)
        return DataLoader(ROWS, size, sampler=data.WeightedRandomSampler([1] * 120, 120, False))

    store = gm.MemoryMailbox()
    lives = ((7, 3), (9, 4), (7, 3), (9, 11), (7, 16))
    read = [row for size, steps in lives for row in life(store, loader(size), steps, every=1)]
    counts = Counter(read)
    assert min(counts[row] for row in ROWS) >= 2


def test_new_loaders_of_the_same_data_share_one_grant(tmp_path):
    run = gm.DiLoCo.auto(sync_every=1000, sync_warmup=0)
    read = job(tmp_path, lambda: DataLoader(ROWS[:4]), epochs=12, is_new=True, algorithm=run)
    assert read == 12 * ROWS[:4]
    records = [json.loads(path.read_bytes()) for path in tmp_path.glob("cursors/*/chain/*")]
    assert max(len(record.get("grants", ())) for record in records) <= 2


@pytest.mark.parametrize("deals", [("x", "y"), (False, False)])
def test_equal_indices_fail_no_node(deals):
    store = gm.MemoryMailbox()
    events = Events()
    with ExitStack() as stack:
        nodes = [
            stack.enter_context(node(store, 1000, learner_id=name, callbacks=[events]))
            for name in "ab"
        ]
        for session, deal in zip(nodes, deals, strict=True):
            batches = session.batches(DataLoader(range(4096), 256), deal=deal)
            assert train(session, batches, 16) == list(range(4096))
        together(*(session.close for session in nodes))
    assert len(events.of(SameBatches)) == (deals[0] is False)


@pytest.mark.parametrize("kind", [list, Sized])
def test_named_data_stores_nothing_of_its_content(kind, tmp_path):
    def stored(seed, deal):
        draw = random.Random(seed).randrange
        table = kind([{"row": draw(10**4), "sex": draw(2)} for _ in range(2400)])
        folder = Path(tmp_path, f"{seed}-{deal}")
        job(folder, lambda: DataLoader(table, 600), epochs=1, deal=deal)
        jobs = [json.loads(path.read_bytes())["job"] for path in folder.glob(f"{JOBS}*/*.json")]
        others = [*folder.glob(f"{CATALOG}*"), *folder.glob("starts/0*")]
        return [each["data"] for each in jobs], sorted(path.read_bytes() for path in others)

    assert stored(0, "site") == stored(1, "site")
    assert stored(0, True) != stored(1, True)
