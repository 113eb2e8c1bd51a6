"""A loader that a session has read ends with its last reference, and so do its workers."""

import gc
import itertools
import weakref

import pytest
from tests.session.models import QUICK, net
from torch.utils.data import DataLoader, IterableDataset, WeightedRandomSampler

import gradientmail as gm

pytestmark = pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")


class Stream(IterableDataset):
    def __iter__(self):
        return iter(range(20))


LOADERS = {
    "stream": lambda **options: DataLoader(Stream(), 2, **options),
    "shuffled": lambda **options: DataLoader(range(20), 2, shuffle=True, **options),
    "in order": lambda **options: DataLoader(range(20), 2, **options),
    "weighted": lambda **options: DataLoader(
        range(20), 2, sampler=WeightedRandomSampler(range(1, 21), 20), **options
    ),
}


@pytest.mark.parametrize("deal", [True, False])
@pytest.mark.parametrize("kind", LOADERS)
def test_a_loader_does_not_wait_for_the_garbage_collector(kind, deal):
    loader = LOADERS[kind](num_workers=1, persistent_workers=True)
    alive = weakref.ref(loader)
    gc.disable()
    try:
        with gm.Session(net(), gm.MemoryMailbox(), callbacks=(), **QUICK) as session:
            for _ in itertools.islice(session.batches(loader, deal=deal), 13):
                session.step(samples=2)
            del loader
            assert alive() is None
    finally:
        gc.enable()


def test_each_epoch_may_have_a_new_loader():
    with gm.Session(net(), gm.MemoryMailbox(), callbacks=(), **QUICK) as session:
        for _ in range(30):
            batches = session.batches(LOADERS["shuffled"]())
            assert len(next(batches)) == 2
            session.step(samples=2)
            batches.close()
