"""``session.batches``: the orders that it gives, and where it ends."""

import itertools
import random

import numpy as np
import pytest
import torch
import torch.distributed as dist
from tests.session.models import QUICK, Events, net
from tests.session.ranks.launch import on_ranks
from torch.utils.data import DataLoader, DistributedSampler

import gradientmail as gm
from gradientmail.events import RunUnfinished

pytestmark = pytest.mark.usefixtures("patient_sessions")

SIZE = 24
DATA = torch.arange(SIZE)


def node(store, total=3 * SIZE, **options):
    algorithm = gm.DiLoCo(2, 1, overlap_steps=0, flush_on_close=True, total_samples=total)
    return gm.Session(net(), store, algorithm=algorithm, **QUICK | options)


def epochs(session, loader, most=None, size=SIZE):
    """The examples that the session gives, by epoch."""
    read = []
    for batch in itertools.islice(session.batches(loader), most):
        read += batch.tolist()
        session.step(samples=len(batch))
    return list(itertools.batched(read, size))


class Shuffling:
    def __init__(self, shuffle):
        self.shuffle = shuffle

    def __iter__(self):
        self.shuffle(order := list(range(SIZE)))
        yield from torch.tensor(order).split(2)


LOADERS = {
    "shuffle": lambda: DataLoader(DATA, 2, shuffle=True),
    "generator": lambda: DataLoader(DATA, 2, True, generator=torch.Generator().manual_seed(0)),
    "workers": lambda: DataLoader(DATA, 2, True, num_workers=1, persistent_workers=True),
    "sampler": lambda: DataLoader(DATA, 2, sampler=DistributedSampler(DATA, 1, 0)),
    "list": lambda: list(DATA.split(2)),
    "python": lambda: Shuffling(random.shuffle),
    "numpy": lambda: Shuffling(np.random.shuffle),
}


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("kind", LOADERS)
@pytest.mark.one_case
def test_each_node_and_each_epoch_has_another_order_until_the_run_ends(kind):
    store = gm.MemoryMailbox()
    read = []
    for most in (SIZE // 2, None, None):
        random.seed(0)
        np.random.seed(0)  # noqa: NPY002
        with node(store, restart=True) as session:  # its model seeds PyTorch
            read.append(epochs(session, LOADERS[kind](), most))
    assert ([len(batches) for batches in read], session.progress) == ([1, 2, 0], 1)
    orders = {*read[0], *read[1]}
    assert [sorted(order) for order in orders] == [DATA.tolist()] * 3


@pytest.mark.parametrize("kind", ["shuffle", "sampler", "list"])
@pytest.mark.one_case
def test_a_node_that_resumes_or_loops_again_repeats_no_order(kind):
    store = gm.MemoryMailbox()
    with node(store) as first:
        read = epochs(first, LOADERS[kind](), SIZE // 2)
        state = first.state_dict()
    with node(store) as second:
        second.load_state_dict(state)
        read += epochs(second, LOADERS[kind](), SIZE // 2) + epochs(second, LOADERS[kind]())
    assert (second.seed, len(set(read))) == (first.seed, 3)


def ranks_read():
    loader = DataLoader(DATA, 2, sampler=DistributedSampler(DATA))
    with node(gm.MemoryMailbox(), group=dist.group.WORLD) as session:
        return epochs(session, loader, size=SIZE // 2)


def test_the_ranks_of_a_node_share_each_epoch():
    ours, theirs = on_ranks(2, ranks_read)
    assert [sorted(a + b) for a, b in zip(ours, theirs, strict=True)] == [DATA.tolist()] * 3
    assert len(set(ours)) == 3


@pytest.mark.parametrize(
    ("loader", "words"),
    [
        ([], "no batches"),
        (DataLoader(DATA, 100, drop_last=True), "no batches"),
        (iter([]), "used up"),
        ((batch for batch in DATA.split(2)), "used up"),
    ],
)
def test_a_loader_without_more_batches_is_an_error(loader, words):
    with pytest.raises(ValueError, match=words), node(gm.MemoryMailbox()) as session:
        epochs(session, loader)


def test_a_closed_session_gives_no_batches():
    with node(gm.MemoryMailbox()) as session:
        batches = session.batches([1, 2])
    with pytest.raises(gm.SessionClosed):
        next(batches)


def test_only_the_last_node_to_leave_an_unfinished_run_warns():
    def warned(steps, name="a"):
        with node(store, 100, learner_id=name, callbacks=[events := Events()]) as session:
            epochs(session, LOADERS["list"](), steps)
        return [event.progress for event in events.of(RunUnfinished)]

    store = gm.MemoryMailbox()
    assert (warned(0), warned(4)) == ([], [0.08])
    with node(store, 100, learner_id="b"):
        assert warned(2) == []
    assert warned(None) == []
