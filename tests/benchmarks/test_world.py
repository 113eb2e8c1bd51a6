"""Many nodes in one thread: they all take part, and the store stays small."""

import pytest
from benchmarks.costs.world import FRAGMENTS, run_world

from gradientmail.events import LeaseRenewed


def check(nodes: int, seconds: int) -> None:
    """Nearly everybody is in every round, one round follows the other, and little is left."""
    world = run_world(nodes, seconds)
    assert [record.round for record in world.records] == list(range(len(world.records)))
    # A round is due every 125 s; those who joined the last are waited for in the first.
    assert len(world.records) >= seconds // 125 - 2
    assert len(world.records) >= 3
    # Rounds close with nine in ten and a grace, in which all but a few report.
    present = [len(record.participants) for record in world.records[1:]]
    assert min(present) >= 0.9 * nodes
    assert sum(present) >= 0.98 * nodes * len(present)
    # Records, what 2·P rounds and first parameters take, and by node a lease, and a snapshot with
    # its delta in the round that was open at the end.
    assert world.objects <= len(world.records) + 2 * (2 * FRAGMENTS + 2) + 16 + 4 * nodes


@pytest.mark.full_size
def test_a_hundred_nodes_take_part_and_know_each_other(monkeypatch) -> None:
    """Each node renews its lease twice, and knows all the others then."""
    heard = []
    monkeypatch.setattr("benchmarks.costs.world._ignore", heard.append)
    check(100, 1500)
    assert [len(event.live) for event in heard if isinstance(event, LeaseRenewed)] == [100] * 200


@pytest.mark.soak
@pytest.mark.full_size
@pytest.mark.timeout(900)
def test_a_thousand_nodes_take_part(sized) -> None:
    """Three rounds of the hour that ``benchmarks/costs/world.py`` runs."""
    check(sized(150, 1000), 500)
