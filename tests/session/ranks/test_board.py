"""The leader's posts of what it has claimed."""

import gc
from types import SimpleNamespace

from gradientmail.session.ranks.broadcast import END, StoreBroadcast


def test_the_end_is_posted_when_garbage_collection_closes_an_unfinished_loop():
    posted = {}
    members = SimpleNamespace(ranks=[0, 1], store=SimpleNamespace(set=posted.__setitem__))
    broadcast = StoreBroadcast(SimpleNamespace(index=0, is_leader=True, members=members))
    gc.collect()
    cycle = [broadcast.share("ab", iter("ab"), lambda: False)]
    cycle.append(cycle)
    assert next(cycle[0]) == "a"
    del cycle
    gc.collect()
    assert list(posted.values()) == ["open", "a", END]
