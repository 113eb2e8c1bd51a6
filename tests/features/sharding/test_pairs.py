"""Loaders side by side: pairs stay pairs or raise, and others keep places of their own."""

import itertools
import queue
import threading
from contextlib import nullcontext

import pytest
import torch
import torch.distributed as dist
from tests.features.sharding.test_loaders import ALL, Stream, life, node, train
from tests.session.ranks.launch import on_ranks
from torch.utils.data import DataLoader

import gradientmail as gm

pytestmark = pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
NEGATED = [-row for row in ALL]


class Restoring(DataLoader):
    def state_dict(self):
        return {}


IN_ORDER = {
    "loader": lambda rows, size=2: DataLoader(rows, size),
    "stream": lambda rows, size=2: DataLoader(Stream(rows), size),
    "list": lambda rows, size=2: torch.tensor(rows).split(size),
    "restoring": lambda rows, size=2: Restoring(rows, size),
}


def sums(session, *loaders, deal=True):
    return map(torch.add, *(session.batches(loader, deal=deal) for loader in loaders))


@pytest.mark.parametrize("deal", [True, False])
@pytest.mark.parametrize("kinds", list(itertools.product(IN_ORDER, repeat=2)), ids="-".join)
@pytest.mark.each_value
def test_loaders_of_two_kinds_stay_pairs_or_raise(kinds, deal):
    first, second = kinds
    if deal:
        raises = kinds == ("list", "stream") or kinds.count("restoring") == 1
        if {*kinds} == {"restoring", "stream"}:
            return  # they are taken to be unrelated: see the next test
    else:
        raises = False
    store = gm.MemoryMailbox()
    life(store, IN_ORDER[first](ALL), 3)
    read = []
    refusal = pytest.raises(ValueError, match="in lockstep") if raises else nullcontext()
    with refusal, node(store) as session:
        pairs = sums(session, IN_ORDER[first](ALL), IN_ORDER[second](NEGATED), deal=deal)
        for _ in range(32):
            read += train(session, pairs, 1)
    if not raises:
        assert read == [0] * 64
    else:  # without a length, only the second step shows that a stream is drawn one for one
        assert len(read) == (2 if second == "stream" else 0)


def test_an_undealt_list_before_a_stream_stays_its_pair():
    with node(gm.MemoryMailbox()) as session:
        pairs = sums(session, IN_ORDER["list"](ALL), IN_ORDER["stream"](NEGATED), deal=False)
        assert train(session, pairs, 32) == [0] * 64


def rows_beside_validation(monkeypatch, validates_at, order=("list", "stream")):
    """An epoch of a list with ``deal=False``. Its loop draws from a stream in the given steps."""
    monkeypatch.setattr("secrets.randbits", lambda _: 1)  # the node's seed
    read = []
    with node(gm.MemoryMailbox()) as session:
        loops = {"list": session.batches(ALL, deal=False)}
        if "stream" in order:
            loops["stream"] = session.batches(Stream(), deal=False)
        for step in range(len(ALL)):
            for kind in order:
                if kind == "list":
                    read.append(next(loops[kind]))
                elif step in validates_at:
                    next(loops[kind])
            session.step(samples=1)
    return read


@pytest.mark.parametrize(("validates_at", "undecided"), [((), 1), ((9, 19), 1), ((0, 20), 3)])
def test_an_undealt_list_is_shuffled_beside_an_unrelated_stream(
    validates_at, undecided, monkeypatch
):
    alone = rows_beside_validation(monkeypatch, (), order=["list"])
    assert sorted(alone) == ALL != alone
    beside = rows_beside_validation(monkeypatch, validates_at)
    assert beside == ALL[:undecided] + [row for row in alone if row >= undecided]


def test_a_list_stops_following_a_stream_that_its_loop_rarely_reads(monkeypatch):
    alone = rows_beside_validation(monkeypatch, (), order=["list"])
    beside = rows_beside_validation(monkeypatch, (0, 20), order=["stream", "list"])
    assert beside == ALL[:3] + alone[:-3]


def test_an_undealt_list_stays_in_order_beside_a_stream_whose_bursts_span_steps():
    with node(gm.MemoryMailbox()) as session:
        first, second = (session.batches(rows, deal=False) for rows in (ALL, Stream(NEGATED)))
        pairs = zip(first, in_fours(second), strict=False)
        for count, (row, negated) in enumerate(itertools.islice(pairs, 48), 1):
            assert row == -negated
            if count % 3 == 0:
                session.step(samples=1)


def test_two_undealt_lists_stay_a_pair_beside_an_unrelated_stream():
    with node(gm.MemoryMailbox()) as session:
        validation = session.batches(Stream(), deal=False)
        inputs, targets = (session.batches(rows, deal=False) for rows in (ALL, NEGATED))
        pairs = zip(prefetched(inputs, 3), targets, strict=False)
        read = train(session, map(torch.tensor, pairs), 60)
        next(validation)
    assert sorted(read[::2]) == ALL != read[::2]
    assert read[::2] == [-row for row in read[1::2]]


@pytest.mark.parametrize("steps_per_batch", [1, 2])
@pytest.mark.parametrize("turned", [False, True])
def test_an_undealt_list_stays_the_pair_of_a_stream_if_its_lead_varies(turned, steps_per_batch):
    wrappers = [lambda batches: prefetched(batches, 3), in_fours]
    if turned:
        wrappers.reverse()
    with node(gm.MemoryMailbox()) as session:
        loops = (session.batches(rows, deal=False) for rows in (ALL, Stream(NEGATED)))
        pairs = zip(*(wrap(loop) for wrap, loop in zip(wrappers, loops, strict=True)), strict=False)
        for first, second in itertools.islice(pairs, 70):
            assert first == -second
            for _ in range(steps_per_batch):
                session.step(samples=1)


def test_a_list_and_a_stream_with_two_names_only_draw_a_warning(caplog):
    with node(gm.MemoryMailbox()) as session:
        loops = (session.batches(IN_ORDER[kind](ALL), deal=kind) for kind in ("list", "stream"))
        assert train(session, (batch for _, batch in zip(*loops, strict=False)), 4) == ALL[:8]
    assert caplog.text.count("in lockstep") == 1


def test_streams_that_split_each_step_at_random_part_at_once():
    store = gm.MemoryMailbox()
    life(store, IN_ORDER["stream"](NEGATED, 1), 30)
    with node(store) as session:
        first, second = (session.batches(IN_ORDER["stream"](rows, 1)) for rows in (ALL, NEGATED))
        for count in (7, 3):  # the lead shrinks, so it alone would not part them
            list(itertools.islice(first, count))
            list(itertools.islice(second, 8 - count))
            session.step(samples=8)
        assert int(next(second)) == -30


def test_a_stream_is_dealt_beside_a_loader_that_restores_itself():
    def read(store):
        with node(store) as session:
            loops = (session.batches(IN_ORDER[kind](ALL)) for kind in ("restoring", "stream"))
            return train(session, (batch for _, batch in zip(*loops, strict=False)), 4)

    store = gm.MemoryMailbox()
    assert read(store) + read(store) == ALL[:16]


@pytest.mark.parametrize(
    "kinds", list(itertools.product(["stream", "loader"], repeat=2)), ids="-".join
)
@pytest.mark.one_case
def test_a_restart_with_another_batch_size_mispairs_nothing(kinds):
    def restart(size, steps):
        loaders = IN_ORDER[kinds[0]](ALL, size), IN_ORDER[kinds[1]](NEGATED, size)
        with node(store, every=30) as session:
            assert not any(train(session, sums(session, *loaders), steps))

    store = gm.MemoryMailbox()
    restart(8, 30)
    with (
        pytest.raises(ValueError, match="batch size")
        if kinds == ("loader", "stream")
        else nullcontext()
    ):
        restart(4, 4)


@pytest.mark.parametrize("ratio", [(2, 1), (1, 4), (2, 3)])
def test_a_list_before_a_stream_may_be_mixed_in_another_ratio(ratio):
    read = []
    with node(gm.MemoryMailbox()) as session:
        listed, streamed = (session.batches(IN_ORDER[kind](ALL)) for kind in ("list", "stream"))
        for _ in range(5):
            list(itertools.islice(listed, ratio[0]))
            read += torch.cat(list(itertools.islice(streamed, ratio[1]))).tolist()
            session.step(samples=1)
    assert read == ALL[: 10 * ratio[1]]


def test_a_stream_that_begins_a_step_later_keeps_a_place_of_its_own():
    store = gm.MemoryMailbox()
    life(store, DataLoader(Stream(), 2), 10)
    with node(store) as session:
        train(session, first := session.batches(DataLoader(Stream(), 2)), 1)
        assert train(session, session.batches(DataLoader(Stream(ALL[::-1]), 2)), 1) == [59, 58]
        first.close()


def prefetched(batches, depth):
    waiting = list(itertools.islice(batches, depth))
    for batch in batches:
        waiting.append(batch)
        yield waiting.pop(0)


def in_fours(batches):
    return itertools.chain.from_iterable(itertools.batched(batches, 4))


@pytest.mark.parametrize("early", [0, 1])
@pytest.mark.parametrize(
    "ahead", [lambda batches: prefetched(batches, 100), in_fours], ids=["prefetched", "in fours"]
)
@pytest.mark.one_case
def test_a_pair_stays_one_if_one_loader_is_read_ahead(ahead, early):
    store = gm.MemoryMailbox()
    for _ in range(2):
        with node(store) as session:
            loops = [
                session.batches(IN_ORDER[kind](rows))
                for kind, rows in (("stream", ALL), ("list", NEGATED))
            ]
            loops[early] = ahead(loops[early])
            assert not any(train(session, map(torch.add, *loops), 14))


def in_a_thread(batches):
    """Its thread draws one more batch than the loop in each step, as while it fills a queue."""
    waiting = queue.SimpleQueue()
    while True:
        thread = threading.Thread(target=lambda: [waiting.put(next(batches)) for _ in range(2)])
        thread.start()
        thread.join()
        yield waiting.get()


@pytest.mark.parametrize(
    "wrappers",
    [(iter, in_a_thread), (lambda batches: prefetched(batches, 3), in_fours)],
    ids=["thread", "bursts"],
)
@pytest.mark.full_size
def test_a_pair_stays_one_if_its_lead_varies(wrappers):
    store = gm.MemoryMailbox()
    with node(store) as session:
        plain, negated = (session.batches(IN_ORDER["loader"](rows)) for rows in (ALL, NEGATED))
        train(session, plain, 7)
        train(session, negated, 20)  # a cursor of its own would be elsewhere
    with node(store) as session:
        loops = (session.batches(IN_ORDER["loader"](rows)) for rows in (ALL, NEGATED))
        pairs = map(torch.add, *(wrap(loop) for wrap, loop in zip(wrappers, loops, strict=True)))
        assert not any(train(session, pairs, 20))


def mixture(store, ratio, steps=6, **options):
    """What one life reads of each stream. The last one has the targets of the one before."""
    streams = [ALL, [100 + row for row in ALL], [-100 - row for row in ALL]]
    read = [[], [], []]
    with node(store, **options) as session:
        loops = [session.batches(IN_ORDER["stream"](rows, 1)) for rows in streams]
        for _ in range(steps):
            for loop, count, own in zip(loops, ratio, read, strict=True):
                own.extend(map(int, itertools.islice(loop, count)))
            session.step(samples=1)
    return read


@pytest.mark.parametrize("ratio", [(3, 1, 1), (1, 3, 3)])
@pytest.mark.one_case
def test_a_pair_that_leaves_a_mixture_stays_a_pair(ratio):
    store = gm.MemoryMailbox()
    mixture(store, ratio)
    life(store, IN_ORDER["stream"]([100 + row for row in ALL], 1), 4)  # only one cursor moves on
    _, inputs, targets = mixture(store, ratio)
    assert inputs[0] == 100 + 6 * ratio[1] + 4
    assert inputs == [-row for row in targets]


@pytest.mark.full_size
def test_what_a_loader_has_passed_over_beside_another_goes_to_a_later_node():
    store = gm.MemoryMailbox()
    life(store, IN_ORDER["stream"](ALL, 1), 20)  # as a run of version 0.6.0 has no other cursor
    read = [row for _ in range(6) for row in mixture(store, (3, 1, 1))[1]]
    assert set(range(102, 130)) <= set(read)


def rank_mixes(folder):
    return mixture(folder, (3, 1, 2), group=dist.group.WORLD)


@pytest.mark.full_size
def test_the_ranks_of_a_group_part_their_streams_together(tmp_path):
    first, second = (on_ranks(2, rank_mixes, tmp_path) for _ in range(2))
    assert first[0] == first[1]
    assert second[0] == second[1]
    assert [rows[0] for rows in second[0]] == [18, 106, -112]
