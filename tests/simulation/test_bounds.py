"""What is left in the store is bounded."""

from dataclasses import replace

import pytest
from tests.simulator.scenarios import (
    ALGORITHMS,
    Fault,
    NodeScenario,
    Scenario,
    long_scenario,
)
from tests.simulator.simulator import simulate

from gradientmail.core.exchange.lease_book import kept_seconds


@pytest.mark.parametrize("crashes", [4, 16])
@pytest.mark.full_size
def test_objects_are_bounded_however_often_closers_die(crashes: int) -> None:
    """Three nodes die by turns, mostly between a commit and the end of its sweep."""
    faults = tuple(Fault(5.0 + 5.3 * n, "crash", n % 3, 2.0) for n in range(crashes))
    nodes = tuple(NodeScenario(f"n{n}", step_seconds=0.5) for n in range(3))
    scenario = Scenario(ALGORITHMS[0], nodes, faults, seconds=100.0)
    outcome = simulate(replace(scenario, seed=crashes))
    assert outcome.violations == ()
    fragments = 2
    learners = len(nodes) + 1
    # Payloads of 2·P rounds and of the one that commits; three open rounds and the last one's
    # snapshots; claims; two beats a learner; manifest, its claims and first parameters.
    bound = 2 * (2 * fragments + 2) + 2 * learners * 4 + 12 + 2 * learners + 2 + fragments
    assert outcome.most_objects - outcome.rounds <= bound


@pytest.mark.full_size
def test_leases_are_bounded_however_many_learners_die() -> None:
    """Every four minutes one with an id of its own comes, and is killed soon after."""
    died = 36
    kept = kept_seconds(120.0)
    settled = (NodeScenario("n0", step_seconds=60.0), NodeScenario("n1", step_seconds=60.0))
    passing = tuple(NodeScenario(f"p{n}", 240.0 * n, step_seconds=60.0) for n in range(died))
    faults = tuple(Fault(240.0 * n + 80.0, "crash", n + 2, again=False) for n in range(died))
    scenario = Scenario(
        ALGORITHMS[0],
        (*settled, *passing),
        faults,
        seconds=240.0 * died,
        poll_interval=10.0,
        lease_every=60.0,
        lease_timeout=120.0,
    )
    outcome = simulate(scenario)
    assert outcome.violations == ()
    # Those who died while their leases are kept, noticed by listings 90 s and a round apart, and
    # swept with the next commit; two beats of each who lives.
    bound = (kept + 90.0 + 3 * 120.0) // 240.0 + 1 + 2 * 3
    assert outcome.most_beats <= bound < died


@pytest.mark.parametrize("seed", [0, 3])
@pytest.mark.full_size
def test_a_node_that_wakes_after_its_lease_was_swept_does_no_harm(seed: int) -> None:
    """Hours in which learners with ids of their own die, and one sleeps for more than an hour."""
    assert simulate(long_scenario(seed)).violations == ()
